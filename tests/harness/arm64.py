"""Run a module on arm64 under qemu-user: ``python -m tests.harness.arm64 pytest -m smoke tests/integration``. It needs root.

Debian 13's Postgres and Python for arm64 are laid over /usr in a mount namespace, and the C libraries are cross-compiled.
Other programs, such as the shell, stay those of this machine. docs/internals/testing.md says what emulation cannot show.
"""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

from debian_images.shell import built_once, digest, say

REPOSITORY = Path(__file__).resolve().parents[2]
STORE = REPOSITORY / "build/arm64"
_MAJOR, _PYTHON = 17, "python3.13"
_PACKAGES = (
    f"postgresql-{_MAJOR},postgresql-{_MAJOR}-pgvector,{_PYTHON},"
    "libpq-dev,libssl-dev,libkrb5-dev,libc6-dev,libstdc++6,base-files"
)
_SHOWN = (
    f"bin/{_PYTHON} lib/{_PYTHON} lib/aarch64-linux-gnu lib/ld-linux-aarch64.so.1 lib/postgresql share/postgresql"
    " include/postgresql"
)
_TEST_PACKAGES = ["hypothesis", "pytest", "pytest-asyncio", "pytest-xdist", "pyyaml"]
_PLATFORMS = [f"--platform=manylinux_2_{minor}_aarch64" for minor in range(17, 42)] + ["--platform=manylinux2014_aarch64"]
#: qemu refuses a guest's seccomp filter, and the redo helper does not start without one unless it is told to.
_INTERPRETER = """#!/bin/sh
program=$1 name=$2
shift 2
NEON_REDO_NO_SANDBOX=yes exec /usr/bin/qemu-aarch64-static -cpu cortex-a72 -0 "$name" "$program" "$@"
"""
_ELF_MAGIC = r"\x7fELF\x02\x01\x01" + r"\x00" * 9 + r"\x02\x00\xb7\x00"
_ELF_MASK = r"\xff" * 7 + r"\x00" + r"\xff" * 8 + r"\xfe\xff\xff\xff"
_INSIDE = "--inside"


def _run(*command, **options):
    subprocess.run(list(map(str, command)), check=True, **options)


def _fetch_system():
    """Return a root directory for the compiler. Its folder ``shown`` has the part of /usr that the tests see."""
    root = STORE / f"system-{digest(_PACKAGES, _SHOWN)}"
    with built_once(root) as scratch:
        if scratch:
            say("fetching Debian 13's Postgres and Python for arm64")
            # The package of the server's headers depends on clang, so it is fetched alone.
            headers = f'cd "$1" && APT_CONFIG="$MMDEBSTRAP_APT_CONFIG" apt-get -qq download postgresql-server-dev-{_MAJOR}'
            options = "--quiet", "--variant=extract", "--architectures=arm64", f"--include={_PACKAGES}"
            _run("mmdebstrap", *options, f"--extract-hook={headers} && dpkg --extract postgresql*.deb .", "trixie", scratch)
            (scratch / "shown").mkdir()
            _run("cp", "--archive", "--link", "--parents", *_SHOWN.split(), scratch / "shown", cwd=scratch / "usr")
    return root


def _make_environment():
    """Return a virtual environment with the locked versions. pip runs natively, and only downloads."""
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
    locked = re.findall(
        r"(?m)^([\w-]+==\S+)(?: ; (?!python_full_version <).*)? \\$", (REPOSITORY / "requirements.lock").read_text()
    )
    environment = STORE / f"venv-{digest(str(REPOSITORY), *locked, *project['scripts'])}"
    with built_once(environment) as scratch:
        if scratch:
            say("fetching Python's packages for arm64")
            packages = scratch / f"lib/{_PYTHON}/site-packages"
            (scratch / "bin").mkdir(parents=True)
            (scratch / "locked.txt").write_text("\n".join(locked))
            target = (
                f"--target={packages}",
                "--only-binary=:all:",
                "--no-compile",
                f"--python-version={_PYTHON[6:]}",
                *_PLATFORMS,
            )
            target += ("--ignore-requires-python",)  # pip would check it against the Python that runs it
            wanted = *project["dependencies"], *_TEST_PACKAGES
            _run(sys.executable, "-m", "pip", "install", "--quiet", *target, f"--constraint={scratch}/locked.txt", *wanted)
            (packages / "project.pth").write_text(f"{REPOSITORY}\n")
            (scratch / "pyvenv.cfg").write_text("home = /usr/bin\ninclude-system-site-packages = false\n")
            (scratch / "bin/python").symlink_to(f"/usr/bin/{_PYTHON}")
            for name, entry in project["scripts"].items():
                module, function = entry.split(":")
                text = f"#!{environment}/bin/python\nimport sys\nfrom {module} import {function}\nsys.exit({function}())\n"
                (scratch / "bin" / name).write_text(text)
                (scratch / "bin" / name).chmod(0o755)
    return environment


def _run_inside(root, environment, module):
    interpreter, formats, libraries = STORE / "interpreter", STORE / "formats", STORE / "lib"
    interpreter.write_text(_INTERPRETER)
    interpreter.chmod(0o755)
    formats.mkdir(exist_ok=True)
    _run("mount", "-t", "binfmt_misc", "none", formats)
    name = f"neon-arm64-{os.getpid()}"
    (formats / "register").write_text(f":{name}:M::{_ELF_MAGIC}:{_ELF_MASK}:{interpreter}:P")
    try:
        for layer in ("upper", "work"):  # for Python's bytecode
            (root / layer).mkdir(exist_ok=True)
        layers = f"lowerdir={root}/shown:/usr,upperdir={root}/upper,workdir={root}/work"
        _run("mount", "-t", "overlay", "-o", layers, "none", "/usr")
        make = "make", "--silent", "--jobs=2", f"CC=aarch64-linux-gnu-gcc --sysroot={root}", "-C"
        _run(*make, REPOSITORY / "neon_native", f"OUT={libraries}/native")
        server = f"PG_CONFIG=/usr/lib/postgresql/{_MAJOR}/bin/pg_config"
        _run(*make, REPOSITORY / "postgres_ext", f"OUT={libraries}/pg{_MAJOR}", server)
        variables = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        variables |= {"NEON_LIB_DIR": str(libraries), "PATH": f"{environment}/bin:{os.environ['PATH']}"}
        # The services' user cannot write bytecode, and compiling it at each start would take minutes.
        scripts = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["scripts"].values()
        imports = ", ".join(entry.partition(":")[0] for entry in scripts)
        _run(
            environment / "bin/python",
            "-c",
            f"import platform, {imports}; assert platform.machine() == 'aarch64'",
            env=variables,
        )
        return subprocess.run([environment / "bin/python", "-m", *module], env=variables).returncode
    finally:
        (formats / name).write_text("-1")


def main(arguments):
    if not arguments or (arguments[0].startswith("-") and arguments[0] != _INSIDE):
        print(__doc__)
        return 2
    if arguments[0] == _INSIDE:
        return _run_inside(_fetch_system(), _make_environment(), arguments[1:])
    _run(REPOSITORY / "tools/install-packages", "arm64")
    return subprocess.run(["unshare", "--mount", sys.executable, "-m", "tests.harness.arm64", _INSIDE, *arguments]).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
