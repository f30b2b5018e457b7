"""What a follower decides without a source."""

import io
import tarfile
import time

import msgspec
import pytest

from neon_services.compute.jobs.follow import hosts
from neon_services.compute.jobs.follow.first_copy import copied_pieces
from neon_services.compute.jobs.follow.hosts import HostStatus
from neon_services.compute.jobs.follow.shutdown import ShutdownWatch
from neon_services.ground.errors import ProtocolViolation
from neon_services.protocols.follow import Login, Order, default_sslmode

ORDER = Order("stream", Login("db1"), "neon", system_id="7")
FIRST, SECOND = [(1, 0)], [(1, 0), (2, 500)]
DOWN = HostStatus("db1", "refused", "down")


def test_a_newer_minor_release_and_another_cluster_are_refused():
    assert hosts.objection(HostStatus("db1", system_id="7", version=150009), ORDER, 150010) == ""
    assert "runs Postgres 15.11" in hosts.objection(HostStatus("db1", system_id="7", version=150011), ORDER, 150010)
    assert "another database cluster" in hosts.objection(HostStatus("db1", system_id="8", version=150010), ORDER, 150010)


@pytest.mark.parametrize(
    ("theirs", "their_end", "is_standby", "ours", "our_end", "has_diverged"),
    [
        (SECOND, 900, False, FIRST, 500, False),
        (SECOND, 900, False, FIRST, 508, True),
        (FIRST, 900, False, SECOND, 508, True),
        ([(1, 0), (2, 400)], 900, False, SECOND, 600, True),
        (FIRST, 400, True, SECOND, 600, False),
        (FIRST, 400, False, FIRST, 600, True),
    ],
)
def test_divergence(theirs, their_end, is_standby, ours, our_end, has_diverged):
    status = HostStatus("db1", history=theirs, lsn=their_end, is_standby=is_standby)
    assert bool(hosts.divergence(status, ours, our_end)) == has_diverged


def test_a_history_file():
    content = b'1\t0/1F4\tat restore point "\xe9"\n\n3\t1/0\tno recovery target specified\n'
    assert hosts.parse_history(content, 4) == [(1, 0), (3, 500), (4, 1 << 32)]


@pytest.mark.parametrize(
    ("status", "later_s", "counts"),
    [
        *[(DOWN, 3600, True), (HostStatus("db1"), 0, False), (HostStatus("db1", "wrong password"), 0, False)],
        *[(HostStatus("db1", "no answer", "silent"), 1, True), (HostStatus("db1", "no answer", "silent"), 60, False)],
        (HostStatus("db1", "shutting down", "busy"), 60, True),
    ],
)
def test_a_shutdown_counts_only_while_the_source_is_seen_to_stay_down(status, later_s, counts):
    watch = ShutdownWatch()
    watch.primary_has_stopped()
    watch.note([status], time.monotonic() + later_s)
    watch.note([DOWN], time.monotonic() + later_s)
    assert (watch.obstacle(None, 0) == "") == counts


async def pieces_of(files, cut=None):
    with tarfile.open(fileobj=(out := io.BytesIO()), mode="w", format=tarfile.USTAR_FORMAT) as archive:
        for name, content in files.items():
            (member := tarfile.TarInfo(name)).size = len(content)
            archive.addfile(member, io.BytesIO(content))

    async def chunks():
        data = out.getvalue()[:cut]
        for begin in range(0, len(data), 70001):
            yield data[begin : begin + 70001]

    return [(path, len(piece)) async for path, piece in copied_pieces(chunks())]


async def test_the_first_copy_takes_whole_pages_and_no_secrets():
    files = {"server.key": b"secret", "postgresql.auto.conf": b"x", "base/5/1": bytes((1 << 20) + 8192 + 100), "base/5/2": b""}
    files |= {"pg_twophase/000002E1": bytes(300), "global/pg_filenode.map": bytes(512), "base/5/t3_9": bytes(8192)}
    assert await pieces_of(files) == [
        *[("base/5/1", 1 << 20), ("base/5/1", 8192), ("base/5/2", 0)],
        *[("pg_twophase/000002E1", 300), ("global/pg_filenode.map", 512)],
    ]
    with pytest.raises(ProtocolViolation, match="ends inside"):
        await pieces_of(files, cut=100_000)


@pytest.mark.parametrize("hosts", ["127.0.0.1", "::1", "localhost", "/run/postgresql", "127.0.0.2, localhost"])
def test_loopback_needs_no_tls(hosts):
    assert default_sslmode(hosts) == "prefer"


@pytest.mark.parametrize("hosts", ["db1", "10.0.0.1", "127.0.0.1,db2", "127.example.com", "localhost.example.com"])
def test_any_other_host_needs_tls(hosts):
    assert default_sslmode(hosts) == "require"


def test_a_stored_login_without_an_sslmode_still_connects_as_before():
    assert msgspec.json.decode(b'{"host": "db1"}', type=Login).sslmode == "prefer"
