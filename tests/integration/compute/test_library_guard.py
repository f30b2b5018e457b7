"""The library refuses to start on a directory or a server that it cannot trust, and the directory is useless without it."""

import os
import platform
import struct
import subprocess
from pathlib import Path

import pytest

from tests.integration.compute.library_support import Ground
from tests.integration.compute.library_support import compute as compute
from tests.integration.compute.library_support import ground as ground
from tests.support.cluster import LIBRARIES, REPOSITORY, wait_until
from tests.support.compute_fixture import Database, run
from tests.unit.compute.source_server import Source

pytestmark = pytest.mark.postgres


def refusal(compute: Database, *options: str) -> str:
    """Start in vain; the log."""
    control = (compute.pgdata / "global/pg_control").read_bytes()
    assert compute.start(*options, check=False).returncode != 0, "the server started"
    assert (compute.pgdata / "global/pg_control").read_bytes() == control, "a refused start has written"
    return compute.log_text()


@pytest.mark.parametrize("state", ["fresh", "crashed", "stopped"])
def test_useless_without_the_library(compute: Database, state: str) -> None:
    """In every state: Postgres without the library stops before it writes, and so do the tools."""
    if state != "fresh":
        compute.start()
        compute.query("create table t as select generate_series(1, 10) g")
        compute.stop() if state == "stopped" else compute.kill()
    assert 'required WAL directory "pg_wal" does not exist' in refusal(compute, "-c shared_preload_libraries=''")
    control = (compute.pgdata / "global/pg_control").read_bytes()
    for argv in (["pg_resetwal", "-f", "-D"], ["pg_checksums", "--check", "-D"]):
        done = run(compute.bin / argv[0], *argv[1:], compute.pgdata, check=False)
        assert done.returncode != 0, f"{argv[0]} worked: {done.stdout}"
    single = run(
        compute.bin / "postgres", "--single", "-D", compute.pgdata, "-c", "shared_preload_libraries=", "postgres", check=False
    )
    assert 'required WAL directory "pg_wal" does not exist' in single.stderr
    assert (compute.pgdata / "global/pg_control").read_bytes() == control
    compute.start()
    expected = [(0,)] if state == "fresh" else [(10,)]
    assert compute.query(f"select count(*) from {'unlogged_one' if state == 'fresh' else 't'}") == expected


def test_no_base_backup_of_holes(ground: Ground, compute: Database) -> None:
    base, _, _ = ground
    compute.start()
    done = compute.program("pg_basebackup", "-D", str(base / "copy"), "-c", "fast", check=False)
    assert done.returncode != 0
    assert "neon.no_basebackup" in compute.log_text()
    assert not (base / "copy" / "PG_VERSION").exists()


def _break(name: str, compute: Database) -> str:
    """Damage the directory; what the log must say."""
    pgdata = compute.pgdata
    if name == "no map":
        (pgdata / "neon.map").unlink()
        return 'could not open "neon.map"'
    if name == "map header":
        with (pgdata / "neon.map").open("r+b") as file:
            file.seek(24)
            file.write(b"\xff")
        return "Its header fails its checksum"
    if name == "map cut":
        os.truncate(pgdata / "neon.map", 8192)
        return "Its size does not agree with its header"
    if name == "other timeline":
        with (pgdata / "postgresql.conf").open("a") as conf:
            conf.write(f"neon.timeline_id = '{'33' * 16}'\n")
        return "the directory was made for another one"
    if name == "real pg_wal":
        (pgdata / "pg_wal").unlink()
        (pgdata / "pg_wal.neon").rename(pgdata / "pg_wal")
        return '"pg_wal" is not a link'
    if name == "backup guard":
        (pgdata / "neon.no_basebackup").unlink()
        return '"neon.no_basebackup" with mode 0000 is missing'
    if name == "other system":
        with (pgdata / "neon.map").open("r+b") as file:
            other = Source.map_with_other_system(file.read(4096))
            file.seek(0)
            file.write(other)
        return "It is for system identifier"
    raise AssertionError(name)


@pytest.mark.parametrize(
    "damage", ["no map", "map header", "map cut", "other timeline", "real pg_wal", "backup guard", "other system"]
)
def test_a_damaged_directory_is_refused(compute: Database, damage: str) -> None:
    expected = _break(damage, compute)
    log = refusal(compute)
    assert "FATAL" in log and expected in log, log


def test_the_library_refuses_an_ordinary_directory(ground: Ground) -> None:
    _, source, _ = ground
    log = refusal(source, f"-c shared_preload_libraries='{LIBRARIES}/pg{source.major}/neon.so'")
    assert "FATAL" in log and "neon.no_basebackup" in log


def test_the_self_test_finds_a_bypassed_function(ground: Ground, compute: Database) -> None:
    """A build with one function that is not overridden must stop the server."""
    base, _, _ = ground
    out = base / "faulty"
    function = "mdstartreadv" if compute.major >= 18 else "mdprefetch"
    subprocess.run(["install", "-d", "-m", "755", str(out)], check=True)
    subprocess.run(
        ["make", "-s", "-C", str(REPOSITORY / "postgres_ext/neon"), f"OUT={out}",
         f"PG_CONFIG={compute.bin}/pg_config", f'NEON_EXTRA_CFLAGS=-O0 -DNEON_TEST_SKIP_OVERRIDE=\\"{function}\\"'],
        check=True, capture_output=True,
    )  # fmt: skip
    compute.start(f"-c shared_preload_libraries={out}/neon.so", check=False)
    wait_until(lambda: f"{function}() was called without the library" in compute.log_text(), "the self-test to fail", 20)
    wait_until(lambda: compute.postmaster_pid is None, "the server to stop", 20)


def with_direct_call(server: Path, copy: Path, caller: int, callee: int) -> None:
    """The server's code is at the same offsets in its file as in memory."""
    distance = callee - caller
    if platform.machine() == "x86_64":
        call = struct.pack("<Bi", 0xE8, distance - 5)
    else:
        call = struct.pack("<I", 0x94000000 | distance // 4 & 0x3FFFFFF)
    content = server.read_bytes()
    copy.write_bytes(content[:caller] + call + content[caller + len(call) :])
    copy.chmod(0o755)


@pytest.mark.parametrize("callee", ["mdexists", "mdnblocks", "mdextend"])
def test_a_direct_call_is_refused(ground: Ground, compute: Database, callee: str) -> None:
    """Wherever a compiler could put one: in smgr.c, and with link-time optimization in any function, also a static one."""
    base, _, _ = ground
    # An unpacked server finds its modules and its shared files relative to its own path.
    root, home = base / callee, f"postgresql/{compute.major}"
    server, patched = compute.bin / "postgres", root / "lib" / home / "bin/postgres"
    for link, option in ((root / "lib" / home / "lib", "--pkglibdir"), (root / "share" / home, "--sharedir")):
        link.parent.mkdir(parents=True)
        link.symlink_to(run(compute.bin / "pg_config", option).stdout.strip())
    patched.parent.mkdir()
    callers = {"smgropen": "smgropen"}
    is_lto = "-flto" in run(compute.bin / "pg_config", "--cflags").stdout
    if is_lto:
        callers |= {"heap_insert": "heap_insert", "mdunlinkfork": "a static function"}
    symbols = run("nm", "--defined-only", *([] if is_lto else ["--dynamic"]), server).stdout
    addresses = {name: int(address, 16) for address, _, name in map(str.split, symbols.splitlines())}
    # conda-forge's server finds its libraries relative to its own path, which the copy does not have.
    libraries = run(compute.bin / "pg_config", "--libdir").stdout.strip()
    for caller, named in callers.items():
        with_direct_call(server, patched, addresses[caller], addresses[callee])
        done = run(patched, "-D", compute.pgdata, check=False, timeout=60, LD_LIBRARY_PATH=libraries)
        assert f"{named} calls {callee}() directly" in done.stderr


def test_another_build_of_the_server_is_refused(ground: Ground, compute: Database) -> None:
    """A library of another minor release does not run: signatures inside the server may differ."""
    base, _, _ = ground
    content = (LIBRARIES / f"pg{compute.major}" / "neon.so").read_bytes()
    version = compute.program("postgres", "--version").stdout.split()[2].encode()
    assert content.count(b"PostgreSQL " + version) >= 1
    other = base / "other_build.so"
    other.write_bytes(content.replace(b"PostgreSQL " + version, b"PostgreSQL " + version[:-1] + b"X"))
    other.chmod(0o755)
    log = refusal(compute, f"-c shared_preload_libraries={other}")
    assert 'library "neon" was built for another build of the server' in log


CUSTOM_RESOURCE_MANAGER = """
#include "postgres.h"
#include "access/xlog_internal.h"
#include "fmgr.h"
PG_MODULE_MAGIC;
extern PGDLLEXPORT void _PG_init(void);
static const RmgrData manager = {.rm_name = "test manager"};
void _PG_init(void) { RegisterCustomRmgr(RM_EXPERIMENTAL_ID, &manager); }
"""


def test_a_library_with_a_resource_manager_of_its_own_is_refused(ground: Ground, compute: Database) -> None:
    base, _, _ = ground
    source, library = base / "manager.c", base / "manager.so"
    source.write_text(CUSTOM_RESOURCE_MANAGER)
    include = run(compute.bin / "pg_config", "--includedir-server").stdout.strip()
    subprocess.run(["cc", "-shared", "-fPIC", "-I", include, "-o", library, source], check=True)
    log = refusal(compute, f"-c shared_preload_libraries={LIBRARIES}/pg{compute.major}/neon.so,{library}")
    assert f'library "{library}" cannot be used by a compute' in log and '"test manager"' in log
