"""The production profile: what ``init.yml`` gives a production user on a large server, and where tests deviate from it.

Postgres's suites, the differential test, the aging test, the simulations and the stories take their configuration from here.
The profile also means Postgres's own defaults, so JIT, parallel workers and autovacuum are on.

Invariant: ``DEVIATIONS`` lists every file of tests that turns one of those three off, and every story that leaves out a part of
the profile. tests/unit/test_profile.py checks that, and compares the profile with the inventory that ``init.yml`` writes.
"""

import os
import platform
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase

from debian_images.shell import UserError
from neon_services.ground import cores
from simulation import PRODUCTION_CORES
from tests.oracles.suites.other_release import RELEASE_VARIABLE, RELEASES, stream_in_other_release

RELEASE = "trixie"
CORES = PRODUCTION_CORES
MESH_NETWORK = "10.213.0.0/16"
#: In the words of the inventory, and of the public API.
ENDPOINT = {"standby": True, "keep_sessions": True, "suspend_after_s": -1}
#: Only the stories that begin with init.yml have it, because earlier releases refuse it.
SIZE = {"compute_units": "auto"}
API_ENDPOINT = {name.replace("suspend_after_s", "suspend_timeout_seconds"): value for name, value in ENDPOINT.items()}
#: Postgres's defaults compile only costly statements, which few tests have. These settings compile every statement.
EVERYTHING_COMPILED = {"jit": "on", "jit_above_cost": "0"}  # Postgres 19 turns it off by default
EVERYTHING_INLINED = EVERYTHING_COMPILED | {"jit_inline_above_cost": "0"}
#: The servers that ``majors.py`` compiles, or takes from conda-forge, have no LLVM. All others must be able to compile.
MAY_LACK_JIT = bool(os.environ.get("NEON_PG_DISTRIB_DIR"))

# The parts of the profile. The first three are also the names of Postgres's settings.
JIT, PARALLEL, AUTOVACUUM = "jit", "max_parallel_workers_per_gather", "autovacuum"
DEBIAN_13, FLOATING_ADDRESS, MESH, MANY_CORES = "Debian 13", "floating address", "mesh", "32 cores"
STANDBY, KEPT_SESSIONS = "standby", "keep_sessions"
_NETWORK = (FLOATING_ADDRESS, MESH)
_ENDPOINT = (STANDBY, KEPT_SESSIONS)
_SERVERS_AND_ENDPOINT = (DEBIAN_13, FLOATING_ADDRESS, MANY_CORES, *_ENDPOINT)
_UPGRADE_IN_PRODUCTION = (
    "major_upgrade/test_production_endpoint.py"
    "::test_the_standby_follows_an_upgrade_and_its_rollback_and_no_kept_session_crosses_them"
)


@dataclass(frozen=True)
class Deviation:
    where: str  #: files or folders below tests/, simulations, ``story:NAME`` or ``part:NAME``, separated by spaces
    without: tuple[str, ...]
    reason: str
    twin: str  #: the parts in tests/harness/shards, or the tests, that have those parts


#: Each entry says where, without what, and why. A story has its own name here, but a twin has that of its part in the shards.
DEVIATIONS = [
    Deviation(
        "suites differential aging",
        _NETWORK,
        "Their services are processes on loopback, without hosts.",
        twin="story-from-0.7.0",
    ),
    Deviation(
        "aging",
        _ENDPOINT,
        "It drives the pageserver's own API, for tiny layers and seconds of history, so it has no control plane or proxy.",
        twin="suites-evicting",
    ),
    Deviation(
        "oracles/differential/server.py",
        (AUTOVACUUM,),
        "Autovacuum would take xids and locks at other moments on each side, and the test compares both after every statement.",
        twin="suites-evicting aging",
    ),
    Deviation(
        "oracles/differential/test_regressions.py",
        (DEBIAN_13, STANDBY, MANY_CORES),
        "A saved script runs as it did when it found its fault.",
        twin="differential-seeds",
    ),
    Deviation(
        "part:suites-15 part:differential-15",
        (DEBIAN_13,),
        "They are the tests of Debian 12 and its Postgres.",
        twin="suites differential-seeds",
    ),
    Deviation(
        "part:differential-15 part:differential-upgrade",
        (STANDBY,),
        "In these runs a killed compute starts again on its own host. In all others, its standby is promoted.",
        twin=f"differential-seeds {_UPGRADE_IN_PRODUCTION}",
    ),
    Deviation(
        "part:differential-logical",
        _ENDPOINT,
        "It follows an outside server, and a follower has neither. After the cutover it only compares a dump of the branch.",
        twin="differential-seeds",
    ),
    Deviation(
        "majors",
        (DEBIAN_13, JIT),
        "It runs other majors and special builds on this machine, and they are built without LLVM.",
        twin="suites-compiled owner-compiled prefetch",
    ),
    Deviation(
        "simulation",
        (DEBIAN_13, *_NETWORK, KEPT_SESSIONS),
        "The simulations have no Postgres, relay or ARP. Only the simulation of failover has standbys and an election.",
        twin="story-from-0.7.0",
    ),
    Deviation(
        "simulation/planted.py",
        (MANY_CORES,),
        "The recorded seeds and limits of the planted bugs are those of schedules that compact one step at a time.",
        twin="schedules",
    ),
    Deviation(
        "integration/compute/test_round_trips.py integration/compute/test_compute_read_ahead.py",
        (JIT, PARALLEL, AUTOVACUUM),
        "They count the requests of one statement, but the counters belong to the whole server.",
        twin="integration/compute/test_prefetch.py::test_nothing_changes_with_the_defaults_of_postgres",
    ),
    Deviation(
        "integration/compute/test_prefetch.py",
        (JIT, PARALLEL, AUTOVACUUM),
        "It counts round trips, and compares the order of notices and errors, which parallel workers do not keep.",
        twin="integration/compute/test_prefetch.py::test_nothing_changes_with_the_defaults_of_postgres",
    ),
    Deviation(
        "integration/compute/support.py integration/compute/test_compute_eviction.py integration/compute/test_lag.py"
        " integration/compute/test_page_verification.py integration/compute/test_compute_disk_full.py"
        " integration/endpoints/test_compute_writeback.py health/world.py",
        (AUTOVACUUM, PARALLEL),
        "They arrange which pages are cached, dirty or written, and another process would change that. The fixture make of"
        " support.py passes this on to test_compute_large_transactions.py.",
        twin="suites-evicting aging",
    ),
    Deviation(
        "integration/compute/test_restarts.py integration/compute/test_compute_lazy_xact.py integration/backup/test_backup.py"
        " postgres_19/test_storage.py",
        (AUTOVACUUM,),
        "They compare pages, counters or old xids, which autovacuum would change at a moment of its own.",
        twin="suites history",
    ),
    Deviation(
        "oracles/explanations/test_django.py",
        (AUTOVACUUM,),
        "It compares the trace with every exclusive lock in the WAL, and autovacuum takes one to cut off empty pages.",
        twin="queries",
    ),
    Deviation(
        "integration/follow/test_regression.py integration/follow/test_logical_regression.py"
        " integration/api/test_api_masking_regression.py",
        (JIT, AUTOVACUUM),
        "Only the stock servers that supply or check the data run without them. The computes have the defaults.",
        twin="suites",
    ),
    Deviation(
        "story:from-0-1-0",
        _SERVERS_AND_ENDPOINT,
        "The inventory is one that the release accepted, and it had no kept sessions.",
        twin="story-from-0.7.0",
    ),
    Deviation(
        "story:sessions",
        (DEBIAN_13, FLOATING_ADDRESS),
        "Only Debian 12's mirror has two builds of Postgres. A proxy on a compute host would end its sessions at the reboot.",
        twin="story-from-0.7.0 story-one-address",
    ),
    Deviation(
        "story:from-0-1-0",
        (MESH,),
        "That release had no mesh.",
        twin="story-from-0.7.0",
    ),
    Deviation(
        "story:debian",
        (DEBIAN_13,),
        "It begins on Debian 12 in order to upgrade it, and ends on Debian 13.",
        twin="story-three-servers",
    ),
    Deviation(
        "story:majors",
        (*_NETWORK, MANY_CORES, *_ENDPOINT),
        "It runs every service on one host, and its subject is the packages.",
        twin=f"story-from-0.7.0 {_UPGRADE_IN_PRODUCTION}",
    ),
    Deviation(
        "story:backups story:mirror-wipe",
        (*_NETWORK, STANDBY),
        "They run every service on one host, which has no place for a standby or for the address to move to.",
        twin="story-three-servers story-mirror-site",
    ),
    Deviation(
        "story:runbooks",
        (STANDBY,),
        "All computes must be on the last host, where an uninstall that went host by host would leave them without a quorum.",
        twin="story-interrupted-restarts",
    ),
    Deviation(
        "story:two-operators",
        (FLOATING_ADDRESS, *_ENDPOINT),
        "It is the test of the inventory that init.yml writes for a cluster that is not for production.",
        twin="story-three-servers story-recover",
    ),
    Deviation(
        "story:first-cluster",
        _SERVERS_AND_ENDPOINT,
        "It runs `make cluster` with the lab's own inventory, as a new user does.",
        twin="story-three-servers",
    ),
    Deviation(
        "story:real-kernel",
        (FLOATING_ADDRESS, MANY_CORES, *_ENDPOINT),
        "Its one emulated server has no CPU time for more, and a failover would move the measured endpoint off that server.",
        twin="story-three-servers",
    ),
    Deviation(
        "story:untailored",
        (MANY_CORES,),
        "Nothing on its emulated server is set for our services, and that server has one core.",
        twin="story-three-servers",
    ),
]


def left_out_of(where: str) -> set[str]:
    """Return the parts of the profile that a file, simulation or story does without."""
    listed = (one for one in DEVIATIONS if any(fnmatchcase(where, pattern) for pattern in one.where.split()))
    return {part for deviation in listed for part in deviation.without}


def enter(module: str, arguments: list[str], more_packages: Sequence[str] = ()) -> None:
    """Make this process a server of the profile. On another Debian release, run the module in an image instead, and exit.

    ``NEON_RELEASE`` and ``NEON_CORES`` choose other values, and ``tests.harness.majors`` brings its own servers.
    """
    os.environ[cores.VARIABLE] = os.environ.get(cores.VARIABLE) or str(CORES)
    release = os.environ.get(RELEASE_VARIABLE) or RELEASE
    here = platform.freedesktop_os_release()["VERSION_CODENAME"]
    if release not in RELEASES:
        sys.exit(f"error: {RELEASE_VARIABLE} is {release!r}: choose {' or '.join(RELEASES)}")
    if release == here or os.environ.get("NEON_PG_DISTRIB_DIR"):
        return
    if os.geteuid():
        sys.exit(
            f"error: this test runs in an image of {release}, which needs root: use sudo, or set {RELEASE_VARIABLE}={here}"
        )
    try:
        sys.exit(stream_in_other_release([module, *arguments], more_packages))
    except UserError as error:
        sys.exit(f"error: {error}")
