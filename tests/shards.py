"""The tests that ``make test`` leaves out, in shards of which CI runs one: ``python -m tests.shards --help``.

Invariant: every long test, Molecule scenario and story is in a shard (tests/unit/test_shards.py checks that), and which shard
CI runs depends on the commit alone.
"""

import argparse
import shlex
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]


@dataclass(frozen=True)
class Shard:
    """What runs, in the order of the fields."""

    long_tests: str = ""  #: patterns of files below tests/; their tests with the mark ``long`` run
    scenarios: str = ""  #: of Molecule; they run two at a time
    stories: str = ""
    command: str = ""

    def files(self) -> list[Path]:
        return [path for pattern in self.long_tests.split() for path in sorted((REPOSITORY / "tests").glob(pattern))]

    def commands(self) -> list[str]:
        """For the shell, in the top directory."""
        files = shlex.join(str(path.relative_to(REPOSITORY)) for path in self.files())
        wanted = {
            f"make --no-print-directory long-tests FILES={shlex.quote(files)}": self.long_tests,
            f"make --no-print-directory molecule MOLECULE_SCENARIOS={shlex.quote(self.scenarios)}": self.scenarios,
            f"python -m tests.stories {self.stories}": self.stories,
            self.command: self.command,
        }
        return [command for command, given in wanted.items() if given]


def _integration(names: str) -> str:
    return " ".join(f"integration/*/test_{name}.py" for name in names.split())


def _stories(names: str) -> dict[str, Shard]:
    return {f"story-{name}": Shard(stories=name) for name in names.split()}


def _of_major(major: int) -> dict[str, Shard]:
    """For a major that no Debian release has."""
    run = f"python -m tests.majors {major}"
    return {
        f"suites-{major}": Shard(command=f"{run} tests.suites"),
        f"history-{major}": Shard(command=f"{run} tests.history"),
        f"differential-{major}": Shard(command=f"{run} tests.differential --shrink 0"),
        f"processes-{major}": Shard(command=f"make --no-print-directory test-major MAJOR={major}"),
    }


_MORE_SCHEDULES = "NEON_SIM_FIRST=$((${NEON_SEED:-0} + 1000)) NEON_SIM_SEEDS=2000 pytest -q " + " ".join(
    f"tests/simulation/test_{world}.py::test_schedules" for world in ("consensus", "page_store", "control_plane")
)

#: In the order of the rotation.
SHARDS = {
    "safekeepers": Shard(_integration("safekeeper_* walproposer_* interpreted_wal")),
    "membership": Shard(_integration("migrate* pull_* peer_recovery startup_recovery secure_cluster lab") + " fuzz/test_*.py"),
    "storage": Shard(
        _integration("whole_system everything_lost pageserver_* histor* redo_* neon_library compute_* slots recovery_drill")
        + " history/test_*.py"
    ),
    "api": Shard(_integration("api_* owner* control_plane live_move local neon_clients proxy*")),
    "console": Shard(command="pytest -q tests/console"),
    "installed": Shard(_integration("installed")),
    "manual": Shard(_integration("admin* manual import_export")),
    "differential": Shard("differential/test_*.py", command="python -m tests.differential --readers 12 --shrink 0"),
    "simulation": Shard("simulation/test_*.py", command=_MORE_SCHEDULES),
    "suites": Shard(command="python -m tests.suites"),
    "suites-evicting": Shard(command="python -m tests.suites --evicting"),
    "suites-other-major": Shard(command="python -m tests.suites --other-release"),
    "history": Shard(command="python -m tests.history"),
    "history-other-major": Shard(command="python -m tests.history --other-release"),
    **_of_major(16),
    **_of_major(18),
    "features-18": Shard(command="python -m tests.majors 18 pytest -q tests/postgres_18"),
    "pgvector": Shard(command="python -m tests.majors 17 pytest -q tests/pgvector"),
    "major-upgrade": Shard(command="python -m tests.majors --conda 15,17,18 pytest -q tests/major_upgrade"),
    "differential-upgrade": Shard(command="python -m tests.majors --conda 15,17,18 tests.differential --upgrades --shrink 0"),
    "roles": Shard(scenarios="object_store postgres storage_broker safekeeper firewall"),
    "single-host": Shard(scenarios="single_node compute_agent"),
    "operations": Shard(scenarios="operations"),
    "cluster": Shard(command="CLUSTER_SEQUENCE='[destroy, create, check, converge, side_effect, destroy]' make hosts-cluster"),
    "failover": Shard(_integration("failover"), command="python -m tests.differential --standbys --shrink 0"),
    **_stories("recover safekeepers upgrade postgres disks alerts-storage alerts-endpoints servers failover majors debian"),
    **_stories("from-0.1.0 from-0.2.0 typed three-servers runbooks-hosts runbooks-first-cluster runbooks-transfer"),
    **_stories("secrets-s3 secrets-tokens secrets-certificate"),
    **_stories("deploy-1 deploy-2 deploy-3 deploy-4 growth-1 growth-2 growth-3 growth-4"),
    **_stories("interruptions-deploy interruptions-removal interruptions-restarts interruptions-uninstall"),
}


def shard_of_commit(number: int) -> str:
    """Consecutive commits get consecutive shards."""
    return list(SHARDS)[number % len(SHARDS)]


def commit_number() -> int:
    """How many commits lead to HEAD. A shallow clone would count fewer than another clone of the same commit."""

    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=REPOSITORY, text=True).strip()

    if git("rev-parse", "--is-shallow-repository") == "true":
        sys.exit("error: the shard is chosen by the number of commits, and this clone is shallow: git fetch --unshallow")
    return int(git("rev-list", "--count", "HEAD"))


def run(name: str) -> bool:
    """Whether the shard passes."""
    script = "\n".join(SHARDS[name].commands())
    return subprocess.run(["tools/part", f"shard {name}", "bash", "-ec", script], cwd=REPOSITORY, check=False).returncode == 0


def main() -> int:
    """The exit status."""
    parser = argparse.ArgumentParser(description="Run shards of the tests; without names, the shard of this commit.")
    parser.add_argument("names", nargs="*", metavar="SHARD")
    parser.add_argument("--all", action="store_true", help="run every shard")
    parser.add_argument("--list", action="store_true", help="name the shards and what is in them")
    arguments = parser.parse_args()
    if arguments.list:
        for name, shard in SHARDS.items():
            print(f"{name:30} {'; '.join(filter(None, vars(shard).values()))}")
        print(f"\nthe shard of this commit: {shard_of_commit(commit_number())}")
        return 0
    if unknown := [name for name in arguments.names if name not in SHARDS]:
        parser.error(f"there is no shard {', '.join(unknown)}; there are {', '.join(SHARDS)}")
    names = list(SHARDS) if arguments.all else arguments.names or [shard_of_commit(commit_number())]
    if failed := [name for name in names if not run(name)]:
        print(f"error: failed shards: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
