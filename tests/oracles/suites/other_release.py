"""Run a module in a root file system of another Debian release, whose Postgres is another major. Needs root and mmdebstrap.

``python -m tests.oracles.suites.other_release MODULE [ARGS...]``, for example ``... pytest -q tests/integration/compute``.
The clone is the working directory there, the output is streamed, and the exit status is the module's.

Services and their dependencies are the artifacts that hosts get, too; the compiled libraries are made in the image.
Invariant: each directory below the image's /opt/neon is named by the hash of its sources, and is complete or absent.
"""

import json
import os
import platform
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from debian_images.images import COMPILER, Images, chroot_command, default_state, in_chroot
from debian_images.shell import UserError, built_once, digest, say, sh
from module_utils.neon_artifacts import PREFIX, ArtifactError, Target, build_dependencies, once, tree_digest
from module_utils.neon_lockfile import closure, for_python, parse

REPOSITORY = Path(__file__).resolve().parents[3]
ARTIFACTS = REPOSITORY / ".cache/artifacts"
#: The Postgres major and the Python of each release.
RELEASES = {"bookworm": (15, "3.11"), "trixie": (17, "3.13")}
#: Chooses the release for tests of the production profile. In an image it names that image, so they stay in it.
RELEASE_VARIABLE = "NEON_RELEASE"
#: The extensions that tests load, as each release packages them: Debian 12 has no pgvector.
_EXTENSIONS = {
    "bookworm": ("cron", "postgis-3", "postgis-3-scripts"),
    "trixie": ("cron", "postgis-3", "postgis-3-scripts", "pgvector"),
}
#: What tests import beside the dependencies of the services.
_TEST_TOOLS = ("pytest", "pytest-asyncio", "pytest-xdist", "hypothesis", "schemathesis")
#: Variables with these prefixes select seeds and lengths of tests, so they are passed into the image.
_PASSED_VARIABLES = ("NEON_", "PYTEST_", "HYPOTHESIS_", "PYTHONHASHSEED")
_CLONE = "/srv/neon"


def run_in_other_release(module: str) -> str:
    """Run a module, followed by its arguments, in an image of the release that is not this machine's; its output.

    Raises UserError with the end of the output when something is wrong.
    """
    with _prepared(shlex.split(module)) as run:
        return in_chroot(*run)


def stream_in_other_release(arguments: list[str], more_packages: Sequence[str] = ()) -> int:
    """Run ``python -m ARGUMENTS`` in that image with this process's input and output; its exit status."""
    with _prepared(arguments, more_packages) as run, chroot_command(*run) as command:
        status = subprocess.run(command, check=False).returncode
    return status if status >= 0 else 128 - status  # a signal, as the shell reports it


@contextmanager
def _prepared(
    arguments: list[str], more_packages: Sequence[str] = ()
) -> Iterator[tuple[list[Path], Path, str, dict[Path, str]]]:
    """The layers, the scratch layer, the script and the mounts of a run; makes what is not cached yet."""
    (release,) = RELEASES.keys() - {platform.freedesktop_os_release()["VERSION_CODENAME"]}
    major, python = RELEASES[release]
    images = Images(default_state() / "images")
    packages = [*COMPILER, "pgbouncer", f"postgresql-{major}", *(f"postgresql-{major}-{name}" for name in _EXTENSIONS[release])]
    # the headers' package asks for a whole LLVM, which is for just-in-time compilation only
    lowers = list(images.image(release, install=packages, unpack=[f"postgresql-server-dev-{major}"], mirror=[]).lowers)
    if more_packages:  # in a layer of their own, so that the other tests' image and libraries stay valid
        lowers.insert(0, images.layer_above(lowers, list(more_packages)))
    target = Target(release, os.uname().machine, python)
    names = _build_artifacts(target) | {"tools": _build_test_tools(target)}
    with tempfile.TemporaryDirectory(dir=default_state()) as scratch:
        prefix = _Prefix(default_state() / f"prefix-{release}", lowers, Path(scratch, "upper"))
        for name in names.values():
            prefix.unpack(name)
        variables = {name: value for name, value in os.environ.items() if name == "CI" or name.startswith(_PASSED_VARIABLES)}
        variables |= {
            RELEASE_VARIABLE: release,
            "NEON_LIB_DIR": prefix.compile_libraries(major),
            "PATH": f"{PREFIX}/{names['release']}/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "PYTHONPATH": f"{PREFIX}/{names['tools']}/site-packages",
            "PYTHONDONTWRITEBYTECODE": "1",
            "PYTHONUNBUFFERED": "1",
            "TMPDIR": "/var/tmp",
        }
        command = ["env", *(f"{name}={value}" for name, value in variables.items()), "python3", "-m", *arguments]
        script = f"mount -t tmpfs tmpfs /dev/shm; cd {_CLONE}; exec {shlex.join(command)}"
        lists = images.lists(lowers[-1])  # Postgres's own tests are fetched with apt
        yield lowers, prefix.upper, script, {REPOSITORY: _CLONE, prefix.directory: PREFIX, lists: "/var/lib/apt/lists"}


class _Prefix:
    """The directory that the image sees as /opt/neon. It is kept between runs."""

    def __init__(self, directory: Path, lowers: list[Path], upper: Path) -> None:
        self.directory, self.upper, self._lowers = directory, upper, lowers

    def unpack(self, artifact: str) -> None:
        """Unpack an artifact with bytecode of the image's Python: without it, every start of a service compiles its imports."""
        with built_once(self.directory / artifact) as scratch:
            if scratch:
                scratch.mkdir()
                sh("tar", "-xzf", ARTIFACTS / f"{artifact}.tar.gz", "-C", scratch)
                final = f"{PREFIX}/{artifact}"
                in_chroot(self._lowers, self.upper, f"python3 -m compileall -q -j0 {final}", {scratch: final})

    def compile_libraries(self, major: int) -> str:
        """The libraries for the image's exact Postgres build; their directory in the image."""
        sources = (tree_digest(REPOSITORY / folder) for folder in ("neon_native", "postgres_ext"))
        name = f"libraries-{digest(*sources, self._lowers[-2].name)}"
        with built_once(self.directory / name) as scratch:
            if scratch:
                say(f"compiling the libraries for Postgres {major}")
                scratch.mkdir()
                variables = f"PG_CONFIG=/usr/lib/postgresql/{major}/bin/pg_config OUT=/mnt/pg{major} with_llvm=no"
                make = f"make -s -j{os.cpu_count()} -C {_CLONE}"
                script = f"{make}/neon_native OUT=/mnt/native && {make}/postgres_ext {variables}"
                in_chroot(self._lowers, self.upper, script, {REPOSITORY: _CLONE, scratch: "/mnt"})
        return f"{PREFIX}/{name}"


def _build_artifacts(target: Target) -> dict[str, str]:
    """The names of the artifacts for a platform; makes what is not there yet, as a deployment does."""
    wanted = [vars(target) | {"kind": kind} for kind in ("dependencies", "release")]
    arguments = json.dumps({"project": str(REPOSITORY), "cache": str(ARTIFACTS), "wanted": wanted})
    ansible = Path(sys.executable).with_name("ansible")
    module = [ansible, "localhost", "--connection=local", "--module-name=neon_artifact", f"--args={arguments}"]
    interpreter = f"--extra-vars=ansible_python_interpreter={sys.executable}"
    answer = sh("env", "-C", REPOSITORY, *module, interpreter, stdin="").stdout
    return {artifact["kind"]: artifact["name"] for artifact in json.loads(answer[answer.index("{") :])["artifacts"]}


def _build_test_tools(target: Target) -> str:
    """The name of an artifact with the test tools at their locked versions."""
    locked = closure(parse((REPOSITORY / "requirements.lock").read_text()), _TEST_TOOLS)
    requirements = for_python(locked, target.python_version, target.machine)
    name = f"test-tools-{target.machine}-py{target.python_version}-{digest(requirements)}"
    once(ARTIFACTS / f"{name}.tar.gz", lambda tree: build_dependencies(tree, requirements, target, name))
    return name


def main(arguments: list[str]) -> int:
    """The exit status: the module's, or 2 when it could not be run."""
    if not arguments or arguments[0].startswith("-"):
        say("usage: python -m tests.oracles.suites.other_release MODULE [ARGS...]")
        return 2
    try:
        return stream_in_other_release(arguments)
    except (UserError, ArtifactError) as error:
        say(f"error: {error}")
        return 2


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
