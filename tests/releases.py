"""The released commits, built from this clone's history, to write data that the working tree must open."""

import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]
#: The commit of each released version.
RELEASES = {
    "0.1.0": "76b59c7",
    "0.2.0": "d8bc684",
    "0.3.0": "f87d9489",
    "0.4.0": "576b68b0",
    "0.5.0": "3f445303",
    "0.6.0": "982bf42f",
    "0.7.0": "1289e0e4",
}
LAST_RELEASE = [*RELEASES.values()][-1]
_PRINT_LIBRARIES = "import sysconfig; print(sysconfig.get_path('purelib'))"


def released_tree(commit):
    """The commit's files."""
    tree = REPOSITORY / ".cache" / "releases" / commit
    if not tree.exists():
        tree.parent.mkdir(parents=True, exist_ok=True)
        archive = subprocess.run(["git", "archive", commit], cwd=REPOSITORY, check=True, stdout=subprocess.PIPE).stdout
        with tempfile.TemporaryDirectory(dir=tree.parent) as scratch:
            (staged := Path(scratch, commit)).mkdir()
            subprocess.run(["tar", "-x", "-C", staged], input=archive, check=True)
            # The move fails only when another test run was faster.
            if subprocess.run(["mv", "-T", staged, tree], check=False).returncode:
                assert tree.exists()
    return tree


def debians_python():
    """Debian's Python with today's libraries. The releases were made for it, and some fail on another."""
    if sys.base_prefix == "/usr":
        return Path(sys.executable)
    (REPOSITORY / ".cache").mkdir(exist_ok=True)
    make = ["flock", ".cache/debian-venv.lock", "make", "-s", "debian-venv"]
    subprocess.run(make, cwd=REPOSITORY, check=True, stdout=subprocess.DEVNULL)
    return REPOSITORY / ".cache/debian-venv/bin/python"


def released_python(commit):
    """Debian's Python with the commit's code and today's libraries, and with the commit's programs beside it."""
    tree = released_tree(commit)
    python, built = tree / ".venv" / "bin" / "python", tree / "built"
    if not built.exists():
        subprocess.run(["/usr/bin/python3", "-m", "venv", "--without-pip", tree / ".venv"], check=True)
        # A directory named in a .pth file has its own .pth files ignored, so the working tree is not imported.
        packages = next((tree / ".venv").glob("lib/*/site-packages"))
        libraries = subprocess.check_output([debians_python(), "-c", _PRINT_LIBRARIES], text=True)
        (packages / "release.pth").write_text(f"{tree}\n{libraries}")
        for name, entry in tomllib.loads((tree / "pyproject.toml").read_text())["project"]["scripts"].items():
            module, function = entry.split(":")
            script = python.with_name(name)
            script.write_text(f"#!{python}\nfrom {module} import {function}\nraise SystemExit({function}())\n")
            script.chmod(0o755)
        # Services run as a user who may not write here, so each of their starts would compile the modules again.
        subprocess.run([python, "-m", "compileall", "-q", "neon_services"], cwd=tree, check=True)
        built.touch()
    # Optimization is most of the compiler's time, and these libraries get little work.
    flags = "CFLAGS=-std=gnu11 -O0 -fPIC -fno-strict-aliasing -fwrapv"
    subprocess.run(["make", "-s", "-j2", "ext", flags], cwd=tree, check=True, stdout=subprocess.DEVNULL)
    return python
