"""What the control node builds once per platform and keeps by content: dependencies, releases, libraries, tools.

Invariant: an artifact is a gzipped tar whose name holds the hash of everything that went into it and whose last member is
``.complete``. A host has an artifact whole when, and only when, it has that member: unpacking that was cut off is done again.

- *dependencies*: a ``site-packages`` directory made by pip for the target's Python, from the lock file, by hash;
- *release*: a virtual environment with this project and its commands, which finds the dependencies through a ``.pth`` file;
- *native*: the services' own compiled library, for one Debian release;
- *libraries*: the compiled Postgres libraries, for one exact build of one Postgres major on one Debian release;
- *tool*: one program that comes as a wheel (the object store).
"""

import contextlib
import fcntl
import gzip
import hashlib
import importlib.util
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

# Part of every artifact's name: count it up when the way of building changes.
RECIPE = "4"
PREFIX = "/opt/neon"
# What compiling for a Postgres server takes, besides its headers: their package asks for a whole LLVM, for JIT only.
COMPILER = ("gcc", "libc6-dev", "libkrb5-dev", "libpq-dev", "libssl-dev", "make")
NATIVE_COMPILER = ("gcc", "libc6-dev", "libssl-dev", "make")
# The services' own library is made of the first folder; the libraries of a server build need both.
C_FOLDERS = ("neon_native", "postgres_ext")
_GLIBC_MINORS = range(36, 16, -1)  # Debian 12 has glibc 2.36


class ArtifactError(Exception):
    """An artifact cannot be built here; the message says why and what to do."""


@dataclass(frozen=True)
class Target:
    """The platform of a host."""

    suite: str  # Debian's code name
    machine: str  # uname -m
    python_version: str  # such as 3.11


def digest(*parts: object) -> str:
    """Return twelve hex digits that identify this content."""
    return hashlib.sha256("\0".join(str(part) for part in parts).encode()).hexdigest()[:12]


def tree_digest(root: Path) -> str:
    """Return a digest of the files below a directory, without hidden files, caches and build output."""
    ignored = re.compile(r"\.|.*\.o$")
    names = sorted(p for p in root.rglob("*") if p.is_file() and "__pycache__" not in p.parts and not ignored.match(p.name))
    return digest(*(f"{path.relative_to(root)} {hashlib.sha256(path.read_bytes()).hexdigest()}" for path in names))


def run(*argv: object, cwd: Path | None = None) -> str:
    """Run a program; its output becomes the error when it fails."""
    words = [str(word) for word in argv]
    done = subprocess.run(words, cwd=cwd, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    if done.returncode:
        raise ArtifactError(f"{' '.join(words[:4])} ... failed with status {done.returncode}:\n{done.stdout[-4000:]}")
    return done.stdout


@contextlib.contextmanager
def _locked(path: Path) -> Iterator[None]:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def once(target: Path, build: Callable[[Path], None]) -> bool:
    """Pack what ``build`` puts into a directory as the artifact ``target``, unless that exists.

    Return whether it was built now.
    """
    if target.exists():
        return False
    with _locked(Path(f"{target}.lock")):
        if target.exists():
            return False
        with tempfile.TemporaryDirectory(dir=target.parent, prefix="build-") as scratch:
            tree = Path(scratch, "tree")
            tree.mkdir()
            build(tree)
            packed = Path(scratch, "packed")
            pack(tree, packed)
            with packed.open("rb") as file:  # an archive that exists is never built again
                os.fsync(file.fileno())
            packed.rename(target)
        return True


def pack(tree: Path, target: Path) -> None:
    """Write the tree as a gzipped tar that root owns and everybody can read, with ``.complete`` as its last member."""

    def owned_by_root(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid = member.gid = 0
        member.uname = member.gname = "root"
        member.mode = 0o755 if member.mode & 0o100 else 0o644  # the control node's umask must not reach the servers
        return member

    with gzip.open(target, "wb", compresslevel=3) as stream, tarfile.open(fileobj=stream, mode="w") as archive:
        for path in sorted(tree.iterdir()):
            archive.add(path, arcname=path.name, filter=owned_by_root)
        (tree / ".complete").touch()
        archive.add(tree / ".complete", arcname=".complete", filter=owned_by_root)


def pip_platform(target: Target) -> list[str]:
    """Return the options that make pip choose wheels for the target instead of for this machine."""
    options = ["--only-binary=:all:", "--implementation=cp", f"--python-version={target.python_version}"]
    tags = [f"manylinux_2_{minor}_{target.machine}" for minor in _GLIBC_MINORS]
    return [*options, *(f"--platform={tag}" for tag in (*tags, f"manylinux2014_{target.machine}"))]


def pip_install(requirements: str, into: Path, target: Target) -> None:
    """Install hashed requirements for the target below ``into``.

    The lock file was resolved for every supported Python, and its markers were evaluated for the target's. pip 23.0, which is
    Debian 12's, would compare each wheel's Requires-Python with the Python that runs pip, whatever --python-version says.
    """
    if not importlib.util.find_spec("pip"):
        raise ArtifactError(f"{sys.executable}, which runs Ansible, has no pip. Install it: {sys.executable} -m ensurepip")
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as file:
        file.write(requirements)
        file.flush()
        run(sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-deps", "--no-compile",
            "--require-hashes", "--ignore-requires-python", *pip_platform(target),
            f"--target={into}", "-r", file.name)  # fmt: skip


def compile_bytecode(tree: Path, final: str, target: Target) -> bool:
    """Compile the tree for its final path on the host.

    Return False if this Python is not the target's, so the host must do it.
    """
    if f"{sys.version_info[0]}.{sys.version_info[1]}" != target.python_version:
        return False
    run(sys.executable, "-m", "compileall", "-q", "-s", tree, "-p", final, tree)
    return True


def build_dependencies(tree: Path, requirements: str, target: Target, name: str) -> None:
    """Build a site-packages directory with the requirements."""
    site = tree / "site-packages"
    pip_install(requirements, site, target)
    shutil.rmtree(site / "bin", ignore_errors=True)
    compile_bytecode(tree, f"{PREFIX}/{name}", target)


def build_release(tree: Path, project: Path, target: Target, name: str, dependencies: str) -> None:
    """Build a virtual environment that holds the project. It works only at ``PREFIX/name``."""
    import tomllib

    metadata = tomllib.loads((project / "pyproject.toml").read_text())["project"]
    site = tree / "lib" / f"python{target.python_version}" / "site-packages"
    (tree / "bin").mkdir(parents=True)
    shutil.copytree(project / "neon_services", site / "neon_services", ignore=shutil.ignore_patterns("__pycache__"))
    (site / "neon_dependencies.pth").write_text(f"{PREFIX}/{dependencies}/site-packages\n")
    # A Debian upgrade points /usr/bin/python3 at another version, and leaves this one installed.
    (tree / "bin/python3").symlink_to(f"/usr/bin/python{target.python_version}")
    (tree / "pyvenv.cfg").write_text(
        f"home = /usr/bin\ninclude-system-site-packages = false\nversion = {target.python_version}\n"
    )
    for command, entry in metadata.get("scripts", {}).items():
        module, _, function = entry.partition(":")
        script = tree / "bin" / command
        script.write_text(
            f"#!{PREFIX}/{name}/bin/python3\nimport sys\n\nfrom {module} import {function}\n\nsys.exit({function}())\n"
        )
        script.chmod(0o755)
    compile_bytecode(tree, f"{PREFIX}/{name}", target)


def build_tool(tree: Path, requirements: str, target: Target) -> None:
    """Extract the programs that a wheel ships."""
    with tempfile.TemporaryDirectory() as scratch:
        pip_install(requirements, Path(scratch, "wheel"), target)
        for program in (Path(scratch, "wheel") / "bin").iterdir():
            shutil.copy2(program, tree / program.name)


def installed_version(package: str) -> str | None:
    """Return the version of a Debian package on this machine, or None."""
    if not shutil.which("dpkg-query"):
        return None
    shown = subprocess.run(
        ["dpkg-query", "-W", "-f", "${db:Status-Status} ${Version}", package], capture_output=True, text=True, check=False
    ).stdout.split()
    return shown[1] if len(shown) == 2 and shown[0] == "installed" else None


def can_compile(target: Target, major: int | None = None, version: str | None = None) -> bool:
    """Return whether this machine has the target's platform, a compiler, and the headers of exactly that server build."""
    here = os.uname()
    if major:
        has_headers = installed_version(f"postgresql-server-dev-{major}") == version
    else:
        has_headers = all(map(installed_version, NATIVE_COMPILER))
    return (
        (here.sysname, here.machine) == ("Linux", target.machine)
        and has_headers
        and platform.freedesktop_os_release().get("VERSION_CODENAME") == target.suite
        and bool(shutil.which("make") and shutil.which("gcc"))
    )


def build_libraries(tree: Path, project: Path, major: int | None, over_usr: Path | None = None) -> None:
    """Compile the Postgres libraries of one major against the local headers, or without a major the services' own.

    With ``over_usr``, the build sees that directory's files in /usr, too, and nobody else does.
    """
    with tempfile.TemporaryDirectory() as scratch:
        for folder in C_FOLDERS:
            shutil.copytree(project / folder, Path(scratch, folder), ignore=shutil.ignore_patterns("*.o", "*.bc", "*.so"))
        source = Path(scratch, "postgres_ext" if major else "neon_native")
        made = Path(scratch, "out")
        made.mkdir()
        variables = [f"OUT={made}", "CC=gcc", *([f"PG_CONFIG=/usr/lib/postgresql/{major}/bin/pg_config"] if major else [])]
        make = ["make", f"--jobs={os.cpu_count()}", "-C", source, *variables]
        if over_usr:
            mount = f"mount -t overlay overlay -o lowerdir={over_usr}:/usr /usr"
            make = ["unshare", "--mount", "--propagation", "private", "sh", "-ec", f'{mount}; exec "$@"', "sh", *make]
        run(*make)
        for library in sorted(made.glob("*.so")):  # only what hosts load: the build leaves its objects beside it
            shutil.copy2(library, tree / library.name)
