"""The playbooks with the oldest and the newest ansible-core of the table in pyproject.toml, as on somebody's Mac.

Each gets a virtual environment with nothing but ansible-core in it, on a Python of this machine that darwin.py makes like one
of macOS, and no programs but those that every Unix has. It must read all playbooks, judge an inventory, and make the programs
and certificates for hosts. Where this machine has no Python for a version, that of the lab's Debian 13 image runs it.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from debian_images.images import Images, default_state
from tests.oracles.suites.other_release import RELEASES

REPOSITORY = Path(__file__).resolve().parents[2]
_PROGRAMS = "cat chmod cp echo id ln ls mkdir mv rm rmdir sed sh sleep ssh test touch uname"
_WHO = "import sys; print('%d.%d' % sys.version_info[:2], sys.executable)"


def _python(versions: Iterable[str]) -> str | None:
    """The program of one of these Pythons, if this machine has any."""
    for version in versions:
        for program in ("/usr/bin/python3", shutil.which(f"python{version}")):
            if program:
                # pyenv has a python3.13 on PATH for everybody, which starts only for those who ask for it
                asked = {**os.environ, "PYENV_VERSION": version}
                said = subprocess.run(
                    [program, "-c", _WHO], env=asked, capture_output=True, text=True, check=False
                ).stdout.split()
                if said[:1] == [version]:
                    return said[1]
    return None


def _python_of_image(versions: Iterable[str]) -> str:
    """A program that runs Debian 13's Python on this machine, with the image's loader and C library."""
    version = RELEASES["trixie"][1]
    if version not in versions:
        sys.exit(f"no Python {' or '.join(versions)} is installed, and Debian 13 has {version}")
    image = Images(default_state() / "images").base("trixie")
    libraries = image / f"usr/lib/{os.uname().machine}-linux-gnu"
    (loader,) = libraries.glob("ld-linux*")
    prefix = REPOSITORY / "build/python-of-image"
    shutil.rmtree(prefix, ignore_errors=True)
    (prefix / "bin").mkdir(parents=True)
    (prefix / "lib").symlink_to(image / "usr/lib")
    program = prefix / f"bin/python{version}"
    # Python finds its library, and its virtual environment, by the name that it was started with.
    program.write_text(
        f'#!/bin/sh\nexec {loader} --library-path {libraries} --argv0 "$0" {image}/usr/bin/python{version} "$@"\n'
    )
    program.chmod(0o755)
    return str(program)


def _try(version: str, python: str) -> str:
    """What that version says of the playbooks; raises with its output when it refuses anything."""
    with tempfile.TemporaryDirectory() as place:
        unix = Path(place, "unix")
        unix.mkdir()
        for program in _PROGRAMS.split():
            (unix / program).symlink_to(shutil.which(program) or "nowhere")
        environment = {**os.environ, "PATH": f"{place}/bin:{unix}", "ANSIBLE_HOME": f"{place}/home"}
        environment.pop("PYTHONPATH", None)

        def run(*argv: str, directory: Path = REPOSITORY) -> str:
            done = subprocess.run(
                argv, cwd=directory, env=environment, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False
            )
            if done.returncode:
                raise SystemExit(f"ansible-core {version} on {python}: {' '.join(argv[:4])} ... failed:\n{done.stdout}")
            return done.stdout

        run(python, "-m", "venv", "--without-pip", place)  # the image has none
        (site_packages,) = Path(place, "lib").glob("python*/site-packages")
        install = ["-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        run(sys.executable, *install, f"--target={site_packages}", "--no-compile", "pip")
        run(f"{place}/bin/python", *install, f"ansible-core=={version}.*")
        shutil.copy(REPOSITORY / "tests/harness/darwin.py", site_packages / "sitecustomize.py")
        playbooks = sorted(str(path.relative_to(REPOSITORY)) for path in REPOSITORY.glob("playbooks/*.yml"))
        inventory = ["--inventory=inventory/single-node", f"--extra-vars=single_node_secrets={place}/secrets"]
        run("ansible-playbook", *inventory, "--syntax-check", "site.yml", *playbooks)
        run("ansible", *inventory, "all", "--module-name=include_role", "--args=name=cluster tasks_from=validate")
        release = {"kind": "release", "suite": "trixie", "machine": "x86_64", "python_version": "3.13"}
        arguments = {"project": str(REPOSITORY), "cache": f"{place}/artifacts", "wanted": [release]}
        interpreter = f"--extra-vars=ansible_python_interpreter={place}/bin/python"
        run("ansible", "localhost", "--module-name=neon_artifact", f"--args={json.dumps(arguments)}", interpreter)
        secret = {"files": [{"path": f"{place}/with-a-secret", "content": "the-secret"}]}
        said = run("ansible", "localhost", "--check", "--module-name=neon_files", f"--args={json.dumps(secret)}", interpreter)
        if "with-a-secret" not in said or "the-secret" in said:
            raise SystemExit(f"ansible-core {version} hides too much of what is done with a secret, or too little:\n{said}")
        operator = Path(place, "operator")
        operator.mkdir()
        (operator / "password").write_text("of the vault")
        run("ansible-galaxy", "collection", "build", f"--output-path={operator}")
        run("ansible-galaxy", "collection", "install", *map(str, operator.glob("*.tar.gz")))
        keys = [
            "--extra-vars=s3_access_key=a s3_secret_key=b client_networks=192.0.2.0/24 production=false",
            "--vault-password-file=password",
        ]
        run("ansible-playbook", "neon_services.cluster.init", *keys, directory=operator)
        module = "--module-name=neon_services.cluster.neon_artifact"
        run("ansible", "localhost", module, f"--args={json.dumps(arguments)}", interpreter, directory=operator)
    return f"ansible-core {version} on {python}: reads all playbooks, judges an inventory, makes a release, runs the collection"


def main() -> None:
    table = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["tool"]["neon"]["ansible-core"]
    oldest, *_, newest = table
    found = [(version, _python(table[version]) or _python_of_image(table[version])) for version in (oldest, newest)]
    with ThreadPoolExecutor() as pool:
        print(*pool.map(lambda pair: _try(*pair), found), sep="\n")


if __name__ == "__main__":
    main()
