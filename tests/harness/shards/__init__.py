"""The tests that ``make test`` leaves out, by subject, and the paths that call for them.

Invariant: every test, Molecule scenario and story is in ``make test`` or in a shard, but for the stories ``BY_HAND``, and every
source file calls for a shard. tests/unit/test_shards.py checks both.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from tests.harness import flaky
from tests.harness.shards import results

REPOSITORY = Path(__file__).resolve().parents[3]


@dataclass(frozen=True)
class Part:
    """A shell command, for the top directory."""

    name: str
    command: str
    minutes: int = 0  #: only for a part that is put together for one run, and so has no result

    @property
    def cost(self) -> int:
        """The minutes that it takes beside another part on two cores."""
        return self.minutes or results.minutes(self.name)

    @property
    def runs_services(self) -> bool:
        """Whether the gate runs it on Debian's Python. Hosts and images have that anyway, and some clients need a newer one."""
        return bool(re.search(r"tests/integration|tests\.(partitions|oracles\.(aging|history|differential))", self.command))

    @property
    def argv(self) -> list[str]:
        return ["tools/part", self.name, "bash", "-ec", self.command]


@dataclass(frozen=True)
class Shard:
    #: Beginnings of paths, from the top directory or from neon_services/. A * stands for any text.
    paths: str
    #: The first is the quick part, which every change of the paths calls for. The others run in rotation.
    parts: list[Part]
    #: When a change calls for more quick parts than CI has time for, it takes one of each kind first.
    kind: str = ""

    @property
    def quick(self) -> Part:
        return self.parts[0]

    @cached_property
    def covers(self) -> Callable[[str], object]:
        patterns = "|".join(map(re.escape, self.paths.split())).replace(r"\*", ".*")
        return re.compile(f"(neon_services/)?({patterns})").match


_MAKE = "make --no-print-directory"
_PYTEST = "pytest -q --durations=5 -n 2 --dist loadfile --no-loadscope-reorder"


def _folder(name: str) -> Part:
    return Part(name, f"{_PYTEST} -m 'not smoke' tests/integration/{name}")


def _split(name: str, folder: str = "", pytest: str = _PYTEST, but: str = "") -> list[Part]:
    """A folder of tests as two parts: those that are marked quick, and the others ``but`` some files."""
    folder = folder or f"tests/integration/{name}"
    return [
        Part(f"{name}-quick", f"{pytest} -m 'quick and not smoke' {folder}"),
        Part(name, " --ignore=".join([f"{pytest} -m 'not quick and not smoke' {folder}", *but.split()])),
    ]


def _slow_units(name: str, folders: str) -> Part:
    return Part(f"{name}-units", f"{_PYTEST} -m long " + " ".join(f"tests/unit/{folder}" for folder in folders.split()))


def _molecule(name: str, scenarios: str) -> Part:
    return Part(name, f"{_MAKE} molecule MOLECULE_SCENARIOS='{scenarios}'")


def _stories(paths: str, files: str, names: str) -> Shard:
    parts = [Part(f"story-{name}", f"python -m tests.stories {name}") for name in names.split()]
    return Shard(" ".join([paths, *(f"tests/stories/{file}" for file in files.split())]), parts, kind="story")


def _of_major(major: int, kinds: str = "quick suites internals history differential follow processes") -> list[Part]:
    """The matrix of the tests that run on each major, with a build from elsewhere where the machine has none."""
    run = f"python -m tests.harness.majors {major}"
    commands = {
        "quick": f"{run} {_SHORT_DIFFERENTIAL}",
        "suites": f"{run} tests.oracles.suites",
        "internals": f"{run} pytest -q {_PREFETCH} {_SESSIONS_AND_ROWS}",
        "history": f"{run} tests.oracles.history",
        "differential": f"{run} tests.oracles.differential --shrink 0",
        "follow": f"{run} {_FOLLOWING}",
        "processes": f"{_MAKE} test-major MAJOR={major}",
    }
    return [Part(f"{kind}-{major}", commands[kind]) for kind in kinds.split()]


_DIFFERS_BY_MAJOR = "postgres_ext/ ground/postgres_majors.py wal/ compute/catalog/ compute/datadir/"
_OTHER_MAJORS = f"{_DIFFERS_BY_MAJOR} tests/harness/majors.py tests/postgres_"
_PAGES = "postgres_ext/ neon_native/ wal/ pageserver/ingest/ pageserver/read/ pageserver/layers/ pageserver/compaction/"
#: What all tests depend on.
_COMMON = "tests/support/ tests/conftest.py tests/integration/conftest.py requirements.lock " + " ".join(
    f"tests/harness/{name}.py" for name in ("credentials", "ports", "seeds", "waiting")
)
_DEPLOYMENT = "site.yml roles/ library/ module_utils/ *_plugins/ plugins/ playbooks/ inventory/ ansible.cfg"
_GUARDS = "CLUSTER_SEQUENCE='[destroy, create, prepare, converge, idempotence, verify, destroy]'"
_GROWTH = "CLUSTER_SEQUENCE='[destroy, create, check, converge, side_effect, destroy]'"
_ON_DEBIAN_12 = "NEON_RELEASE=bookworm"
_WITH_ASSERTIONS = "python -m tests.harness.majors cassert"
_WITH_LTO = "python -m tests.harness.majors lto"
_WITH_MAJORS = "python -m tests.harness.majors --conda 15,17,18"
_ON_19 = "python -m tests.harness.majors 19"
_IMPORTS = "tests/integration/pageserver/test_import.py tests/integration/operator/test_import_export.py"
_SHORT_DIFFERENTIAL = "tests.oracles.differential --seed ${NEON_SEED:-3} --steps 60 --readers 20 --shrink 0"
_FOLLOWING = "pytest -q " + " ".join(
    f"tests/integration/follow/test_{name}.py" for name in ("regression", "logical_regression", "equality")
)
_PREFETCH = "tests/integration/compute/test_prefetch.py tests/integration/compute/test_round_trips.py"
_SESSIONS_AND_ROWS = (
    " ".join(
        f"tests/integration/{name}.py"
        for name in ("sessions/test_state", "sessions/test_protocol", "sessions/test_pools", "rows/test_history")
    )
    + " tests/integration/queries/test_history.py tests/integration/queries/test_check.py"
)
_SMOKE_FILES = "$(grep -rl --include=*.py mark.smoke tests/integration)"
_APPLICATIONS = "tests.oracles.applications pytest -q tests/oracles/applications"
_EXPLANATIONS = "tests.oracles.explanations pytest -q tests/oracles/explanations"
_EXTENSIONS = "python -m tests.oracles.extensions pytest -q"
_EXTENSIONS_SUITES = "tests/oracles/extensions/test_suites.py"
_LOGICAL = "busy_source logical logical_regression providers"
_LOGICAL_FILES = " ".join(f"tests/integration/follow/test_{name}.py" for name in _LOGICAL.split())
_FEW_SCHEDULES = "python -m simulation --schedules 1000 --first 100; python -m simulation.failover --first 512 --schedules 10"
_MORE_SCHEDULES = "NEON_SIM_SEEDS=3000 pytest -q " + " ".join(
    f"tests/simulation/test_{world}.py::test_schedules" for world in ("consensus", "services")
)

SHARDS = {
    "pages": Shard(
        f"{_PAGES} pageserver/timeline/ pageserver/maintenance/eviction.py pageserver/page_service/ compute/datadir/"
        " libraries.mk tests/oracles/suites/ tests/oracles/history/",
        [
            Part("suites-evicting", "python -m tests.oracles.suites --evicting"),
            Part("suites", "python -m tests.oracles.suites"),
            Part("suites-compiled", "python -m tests.oracles.suites --force jit"),
            Part("history", "python -m tests.oracles.history"),
        ],
        kind="oracle",
    ),
    "console": Shard(
        "control_plane/console/ proxy/https/ tests/console/ tests/support/console_support.py tools/javascript/",
        _split("browser", "tests/console", "pytest -q"),
        kind="browser",
    ),
    "safekeepers": Shard(
        "safekeeper/ walproposer/ consensus/ lanes/ storage_broker/ protocols/ ground/ neon_native/lane/ neon_native/wal/"
        " neon_native/threads/"
        f" {_COMMON} wal/ tests/*/safekeeper/ tests/integration/membership/ tests/unit/wal tests/unit/protocols/",
        [
            *_split("safekeeper"),
            _folder("membership"),
            _slow_units("safekeeper", "safekeeper wal walproposer protocols"),
        ],
    ),
    "storage": Shard(
        "pageserver/ storage_scrubber/ wal/ ground/ protocols/ neon_native/pageserver/ postgres_ext/*redo/ postgres_ext/waldec/"
        " tests/*/pageserver/ tests/integration/recovery/ tests/unit/ground/ tests/releases.py safekeeper/log/"
        " neon_native/threads/ control_plane/state/ local/state.py tests/fuzz/inline_redo tests/harness/s3_store.py"
        " tests/oracles/aging/ tests/stores/ mirror/",
        [
            Part("aging", "python -m tests.oracles.aging"),
            _folder("pageserver"),
            _folder("recovery"),
            _slow_units("pageserver", "pageserver ground"),
            Part("stores", "python -m tests.stores pytest -q tests/stores"),
            Part("history-short", "pytest -q tests/oracles/history"),
        ],
    ),
    "computes": Shard(
        f"{_COMMON} compute/ compute_host/ walproposer/ postgres_ext/neon/ pageserver/page_service/"
        " tests/integration/compute/ tests/fuzz/page_mask",
        [
            *_split("compute", but=_PREFETCH),
            Part("prefetch", f"pytest -q {_PREFETCH}"),
        ],
    ),
    "connections": Shard(
        "compute_agent/ compute_host/ proxy/ neon_native/proxy/ compute/node/ control_plane/reconcile/ control_plane/nodes/"
        " postgres_ext/neon/sessions/ tests/integration/sessions/ tests/oracles/drivers/ control_plane/idle_sessions.py"
        " tests/integration/endpoints/ tests/*/proxy/ tests/health/ admin/reports.py roles/monitoring/files/"
        " docs/operate/one-address.md"
        " admin/findings.py protocols/judgement.py protocols/node_status.py ground/disk_watch.py ground/disk_gate.py"
        " control_plane/proxy_api.py protocols/links.py pageserver/walreceiver/ tests/partitions/",
        [
            *_split("endpoints"),
            *_split("sessions"),
            Part("suites-resuming", "python -m tests.oracles.suites --force resume"),
            Part("drivers", "python -m tests.oracles.drivers"),
            _folder("proxy"),
            _slow_units("proxy", "proxy"),
            Part("health", "pytest -q --durations=5 -n 3 tests/health"),
            Part("partitions", "python -m tests.partitions"),
        ],
    ),
    "control-plane": Shard(
        "control_plane/ compute/catalog/ compute/jobs/ postgres_ext/neon/privileges/ tests/integration/api/ pytest_plugin/"
        " developer/ */queries/ */ddl_trace.c */statements.c docs/use/why-slow.md tests/oracles/explanations/"
        f" {_COMMON} tests/unit/control_plane/ tests/unit/reference/ tests/integration/rows/ tests/oracles/differential/undo/",
        [
            *_split("api"),
            _folder("rows"),
            _folder("queries"),
            Part("explanations", f"python -m {_EXPLANATIONS}"),
            Part("undo-random", "python -m tests.oracles.differential.undo.histories --rounds 100"),
            Part("undo-regression", "python -m tests.oracles.differential.undo.regression --share 0.03"),
            Part("owner-compiled", f"NEON_FORCE_JIT=yes {_PYTEST} tests/integration/api/test_owner*.py"),
            _slow_units("control-plane", "control_plane reference"),
        ],
    ),
    "clients": Shard(
        "control_plane/api/ control_plane/console/ proxy/https/ docs/guides/ tests/clients/",
        _split("published-clients", "tests/clients", "python -m tests.clients pytest -q"),
    ),
    "manual": Shard(
        "admin/ local/ __init__.py docs/ README.md pyproject.toml requirements.lock Makefile *.mk lab/ debian_images/"
        " developer/ tools/ tests/integration/operator/ tests/harness/manual/ tests/benchmarks/ tests/unit/test_"
        " tests/harness/flaky/ tests/container/ Dockerfile .dockerignore compose.yaml .python-version",
        [
            *_split("operator"),
            _slow_units("release", "test_*.py"),
            Part("debian-python", f"{_MAKE} test-debian-python"),
            Part("container", "python -m tests.container pytest -q tests/container"),
            *(Part(f"flaky-{number}", f"{_MAKE} flaky ROUND={number}") for number in flaky.ROUNDS),
        ],
    ),
    "backups": Shard(
        "admin/ wal/ pageserver/page_service/ pageserver/api/history_api.py safekeeper/api/http_api.py"
        " compute/datadir/clean_stop.py ground/storage/ tests/integration/backup/ docs/operate/backups.md",
        [_folder("backup")],
    ),
    "following": Shard(
        "source/ compute*follow* control_plane/*follow* admin/follow.py protocols/follow.py */subscriber.c"
        " pageserver/ingest/ tests/*/follow/ tests/oracles/applications/ docs/use/follow.md",
        [
            *_split("follow", but=_LOGICAL_FILES),
            Part("follow-logical", f"{_PYTEST} -m 'not smoke' {_LOGICAL_FILES}"),
            Part("differential-follow", "python -m tests.oracles.differential --follow 25 --shrink 0"),
            Part("differential-logical", "python -m tests.oracles.differential --logical"),
            Part("applications", f"python -m {_APPLICATIONS}"),
        ],
    ),
    "simulation": Shard(
        "consensus/ lanes/ neon_native/lane/ safekeeper/log/ pageserver/ control_plane/state/ control_plane/reconcile/"
        " mirror/ ground/storage/ simulation/ tests/simulation/ tests/harness/kept_seeds.toml control_plane/nodes/"
        " protocols/links.py control_plane/proxy_api.py proxy/control_plane.py",
        [
            Part("schedules-quick", _FEW_SCHEDULES),
            Part("planted-bugs", f"{_PYTEST} -m long tests/simulation"),
            Part("schedules", _MORE_SCHEDULES),
            Part("link-states", "python -m simulation.failover --schedules 512"),
            Part("link-schedules", "python -m simulation.failover --first 512 --schedules 120"),
        ],
    ),
    "differential": Shard(
        "compute/ compute_agent/ pageserver/ingest/ pageserver/page_service/ control_plane/api/ postgres_ext/neon/"
        " control_plane/reconcile/standbys.py tests/oracles/differential/ tests/harness/profile.py",
        [
            Part("differential-quick", f"python -m {_SHORT_DIFFERENTIAL}"),
            Part("differential-seeds", f"{_MAKE} test-differential"),
            Part("differential-15", f"{_ON_DEBIAN_12} python -m tests.oracles.differential --no-standbys --shrink 0"),
            Part("differential-readers", "python -m tests.oracles.differential --readers 12 --shrink 0"),
            Part("differential-regressions", "pytest -q tests/oracles/differential"),
        ],
    ),
    "assertions": Shard(
        "postgres_ext/ compute/datadir/ compute/node/ wal/first_checkpoint.py wal/standby_start.py tests/harness/server_"
        " tests/harness/arm64.py",
        [
            Part("cassert-quick", f"{_WITH_ASSERTIONS} {_SHORT_DIFFERENTIAL}"),
            Part("suites-cassert", f"{_WITH_ASSERTIONS} tests.oracles.suites --evicting"),
            Part("misses-cassert", f"{_WITH_ASSERTIONS} tests.oracles.suites --force misses"),
            Part("prefetch-cassert", f"{_WITH_ASSERTIONS} pytest -q {_PREFETCH}"),
            Part("replicas-cassert", f"{_WITH_ASSERTIONS} pytest -q tests/integration/compute/test_read_only.py"),
            Part("differential-cassert", f"{_WITH_ASSERTIONS} tests.oracles.differential --readers 12 --shrink 0"),
            Part("suites-lto", f"{_WITH_LTO} tests.oracles.suites --evicting"),
            Part(
                "arm64",
                f"python -m tests.harness.arm64 pytest -q -m smoke {_SMOKE_FILES}",
            ),
            Part("guard-lto", f"{_WITH_LTO} pytest -q tests/integration/compute/test_library_guard.py"),
        ],
    ),
    "sanitizers": Shard(
        "neon_native/ postgres_ext/waldec/ pageserver/read/ pageserver/layers/ pageserver/timeline/ tests/fuzz/ tests/races/",
        [Part("fuzzers", "pytest -q tests/fuzz tests/races")],
    ),
    "other-major": Shard(
        f"{_DIFFERS_BY_MAJOR} compute/node/pooler tests/oracles/suites/ tests/oracles/pgvector/"
        " tests/oracles/extensions/ */extensions.py",
        [
            *_of_major(17, "quick internals follow"),  # the other kinds run on 17 by default, in the image of Debian 13
            Part("suites-15", f"{_ON_DEBIAN_12} python -m tests.oracles.suites"),
            Part("history-other-major", "python -m tests.oracles.history --other-release"),
            Part("processes-other-major", f"{_MAKE} test-other-major"),
            Part(
                "applications-17",
                f"python -m tests.harness.majors 17 {_APPLICATIONS}",
            ),
            Part("pgvector", "python -m tests.harness.majors 17 pytest -q tests/oracles/pgvector"),
            Part(
                "extensions-quick",
                f"{_EXTENSIONS} tests/oracles/extensions --ignore={_EXTENSIONS_SUITES}",
            ),
            Part("extensions", f"{_EXTENSIONS} {_EXTENSIONS_SUITES}"),
        ],
    ),
    "postgres-16-18": Shard(
        _OTHER_MAJORS,
        [*_of_major(16), *_of_major(18), Part("features-18", "python -m tests.harness.majors 18 pytest -q tests/postgres_18")],
    ),
    "postgres-19": Shard(
        _OTHER_MAJORS,
        [
            *_of_major(19),
            *(Part(f"{mode}-19", f"{_ON_19} tests.oracles.suites --force {mode}") for mode in ("jit", "misses", "resume")),
            Part("evicting-19", f"{_ON_19} tests.oracles.suites --evicting"),
            Part("undo-19", f"{_ON_19} tests.oracles.differential.undo.histories --rounds 30"),
            # No earlier release knows Postgres 19, so none has made a backup of it.
            Part("backup-19", f"{_ON_19} pytest -q -k 'not of_a_release' tests/integration/backup/test_backup.py {_IMPORTS}"),
            Part("features-19", "python -m tests.harness.majors 17,18,19 pytest -q tests/postgres_18 tests/postgres_19"),
        ],
    ),
    "major-upgrades": Shard(
        "neon_services/*upgrade* tests/major_upgrade/ pageserver/read/eras.py ground/postgres_majors.py",
        [
            *_split("major-upgrade", "tests/major_upgrade", f"{_WITH_MAJORS} pytest -q"),
            Part("differential-upgrade", f"{_WITH_MAJORS} tests.oracles.differential --upgrades --shrink 0"),
        ],
    ),
    "molecule": Shard(
        f"{_DEPLOYMENT} galaxy.yml meta/ lab/ debian_images/ molecule/ .config/ tests/unit/ansible/"
        " tests/harness/control_node.py tests/harness/darwin.py",
        [
            _slow_units("ansible", "ansible"),
            Part("control-node", "python -m tests.harness.control_node"),
            _molecule("roles", "object_store postgres storage_broker safekeeper firewall"),
            _molecule("single-host", "single_node compute_agent"),
            _molecule("operations", "operations"),
            Part("cluster-guards", f"{_GUARDS} make hosts-cluster"),
            Part("cluster", f"{_GROWTH} make hosts-cluster"),
        ],
    ),
    "deployment": _stories(
        f"{_DEPLOYMENT} docs/start/three-servers.md docs/operate/one-address.md",
        "typed three_servers failover one_address drivers/ deploy.py interruptions host_state real_kernel client __ steps"
        " layouts endpoint untailored",
        "typed three-servers two-operators runbooks-first-cluster one-address"
        " interrupted-deploy interrupted-removal interrupted-restarts",
    ),
    "upgrades": _stories(
        "roles/neon_services/ roles/postgres/ playbooks/update_postgres.yml */neon_artifact */neon_libraries */neon_install"
        " */neon_service */neon_sources tests/releases.py docs/operate/upgrade",
        "released upgrade postgres pgbench sessions majors apt_repository debian",
        "from-0.7.0 from-0.1.0 from-0.6.0 sessions majors newest-major debian",
    ),
    "disasters": _stories(
        "roles/safekeeper/ roles/pageserver/ roles/nodes/ roles/compute_agent/ playbooks/recover.yml playbooks/remove_"
        " control_plane/reconcile/ safekeeper/copies/ ground/disk_ safekeeper/disk_"
        " mirror/ roles/bucket_mirror/ playbooks/encrypt.yml playbooks/rotate_",
        "disks recover mirror safekeepers servers",
        "disks recover mirror-site mirror-wipe safekeepers servers",
    ),
    "scheduled-backups": _stories("roles/backup/ admin/backup/ */neon_outside", "backups outside", "backups outside"),
    "runbooks": _stories(
        "roles/monitoring/ roles/tokens/ roles/endpoint_certificate/ roles/remote_storage/ playbooks/*port.yml admin/"
        " docs/operate/ *metrics.py ground/auth.py ground/reload.py",
        "alerts runbooks transfer secrets acme",
        "transfer alerts runbooks-hosts secrets-s3 secrets-tokens secrets-certificate acme",
    ),
}
PARTS = {part.name: part for shard in SHARDS.values() for part in shard.parts}
MAKE_TEST = Part("make-test", f"{_MAKE} test")
#: What a release must pass on its own commit: the oracles, a sample of each subject, and the stories of the usual operations.
_IN_GATE = (
    "suites-evicting history aging differential-seeds differential-logical fuzzers schedules-quick"
    " browser-quick safekeeper-quick compute-quick endpoints-quick sessions-quick api-quick published-clients-quick"
    " operator-quick follow-quick major-upgrade-quick prefetch rows queries backup pageserver"
    " safekeeper-units pageserver-units proxy-units control-plane-units release-units ansible-units recovery partitions"
    " debian-python suites-15 quick-16 quick-18 cassert-quick story-three-servers story-from-0.7.0 story-recover story-sessions"
)
GATE = [MAKE_TEST, *(PARTS[name] for name in _IN_GATE.split())]
