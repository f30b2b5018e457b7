"""The page service on a bootstrapped timeline, with the real initdb and libraries."""

import asyncio
import io
import struct
import subprocess
import sys
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import pytest_asyncio
import zstandard

from neon_services.compute.datadir import block_map
from neon_services.ground.auth import KeyRing, Scope
from neon_services.ground.errors import NeonError
from neon_services.ground.http import ApiError
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.lsn import format_lsn, skip_page_header
from neon_services.pageserver import keys
from neon_services.pageserver.keys import RelTag
from neon_services.pageserver.layers.remote_layout import initdb_key
from neon_services.pageserver.page_service.server import PageService
from neon_services.pageserver.tenants import bootstrap as bootstrapping
from neon_services.pageserver.tenants.bootstrap import Templates, bootstrap_timeline
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols import pagestream, pgclient, pgwire
from neon_services.protocols.pagestream import Request
from neon_services.wal import framing
from neon_services.wal.control_data import ControlFile, DBState
from tests.harness.credentials import TokenKey
from tests.support.client_messages import encode_request
from tests.support.real_postgres import PG_BIN, PG_MAJOR, give_to_postgres
from tests.unit.pageserver.engine_fixtures import Engine, new_shard

pytestmark = [pytest.mark.postgres, pytest.mark.asyncio(loop_scope="module")]

MAX = (1 << 64) - 1
PG_CLASS = (1663, 5, 1259, 0)
TENANT, TIMELINE = TenantId.generate(), TimelineId.generate()
IDS = f"{TENANT} {TIMELINE}"


@pytest.mark.parametrize("is_stored", [False, True])
async def test_timelines_of_one_template_are_whole_and_have_their_own_identity(
    tmp_path_factory, monkeypatch, timeline: Timeline, is_stored
) -> None:
    base, templates, identities = tmp_path_factory.mktemp("template"), Templates(), set()
    give_to_postgres(base)
    base.chmod(0o755)
    engine = Engine(base)
    if is_stored:
        monkeypatch.setattr(bootstrapping, "lib_dir", lambda: base)
        await bootstrapping.store_template(PG_BIN, PG_MAJOR)
        monkeypatch.setattr(bootstrapping, "run_initdb", AsyncMock(side_effect=NeonError("initdb has run")))

    async def bootstrap(shard, timeline_id, pg_version, make):
        where = {"pg_bin_dir": PG_BIN, "work_dir": base / "work", "remote": engine.remote, "templates": templates}
        return await bootstrap_timeline(
            tenant_id=shard.tenant_id, timeline_id=timeline_id, pg_version=pg_version, make=make, **where
        )

    engine.services.bootstrap = bootstrap
    for _ in range(2):
        made = await (await engine.attach(new_shard())).create_timeline(TIMELINE, pg_version=PG_MAJOR)
        control = ControlFile.parse(await made.get(*keys.CONTROL_FILE, made.initdb_lsn))
        identities |= {control.system_identifier, control.mock_authentication_nonce}
        archive = io.BytesIO(await engine.remote.get(initdb_key(made.tenant_id, TIMELINE)))
        content = zstandard.ZstdDecompressor().stream_reader(archive, read_across_frames=True).read()
        with tarfile.open(fileobj=io.BytesIO(content)) as files:
            assert ControlFile.parse(files.extractfile("pgdata/global/pg_control").read()) == control
            segment = files.extractfile("pgdata/pg_wal/000000010000000000000001").read(32)
            assert int.from_bytes(segment[24:], "little") == control.system_identifier
            page = await made.get(*keys.relation_block(keys.RelTag(1663, 5, 1259, 0), 0), made.initdb_lsn)
            assert page == files.extractfile("pgdata/base/5/1259").read(8192)
        assert await made.relations.relation_sizes(made.last_record_lsn) == await timeline.relations.relation_sizes(
            timeline.last_record_lsn
        )
    assert len(identities) == 4 and len(templates._made) == (0 if is_stored else 1)
    if is_stored:
        (base / "status").write_text("another locale was installed")
        monkeypatch.setattr(bootstrapping, "_SYSTEM_FILES", (*bootstrapping._SYSTEM_FILES, base / "status"))
        with pytest.raises(NeonError, match="initdb has run"):
            await templates.get(PG_BIN, PG_MAJOR, base / "work")
    await engine.crash()


@pytest_asyncio.fixture(loop_scope="module")
async def service(timeline: Timeline) -> AsyncIterator[PageService]:
    async def find(tenant_id: TenantId, timeline_id: TimelineId) -> Timeline:
        if timeline_id != TIMELINE:
            raise ApiError(404, f"timeline {timeline_id} was not found")
        return timeline

    found = PageService(find, wait_lsn_timeout_s=0.3)
    await found.start("127.0.0.1", 0)
    yield found
    await found.stop()


@pytest_asyncio.fixture(loop_scope="module")
async def client(service: PageService) -> AsyncIterator[pgclient.PgClient]:
    connection = await pgclient.connect("127.0.0.1", service.port)
    yield connection
    connection.close()


async def test_a_token_of_another_tenant_reads_no_page(timeline: Timeline, tmp_path: Path) -> None:
    key, other = TokenKey(), TenantId.generate()

    async def find(tenant_id: TenantId, timeline_id: TimelineId) -> Timeline:
        return timeline

    (tmp_path / "key.pem").write_bytes(key.public_pem)
    service = PageService(find, KeyRing(tmp_path / "key.pem", "auth_validation_public_key_path"), wait_lsn_timeout_s=0.3)
    await service.start("127.0.0.1", 0)
    lsn = format_lsn(timeline.last_record_lsn)
    commands = (
        f"basebackup {IDS}",
        f"fullbackup {IDS}",
        f"lease lsn {IDS} {lsn}",
        f"pagestream_v3 {IDS}",
        f"pagestream_v2 {IDS}",
    )
    try:
        for token in (None, "garbage", TokenKey().token("tenant", TENANT), key.expired("pageserverapi")):
            with pytest.raises(NeonError, match=r"JWT authentication error|none was given"):
                await pgclient.connect("127.0.0.1", service.port, password=token)
        for scope in (scope for scope in Scope if scope not in (Scope.TENANT, Scope.TIMELINE, Scope.PAGESERVER_API)):
            with pytest.raises(pgwire.ServerError, match="is not for this port"):
                await pgclient.connect("127.0.0.1", service.port, password=key.token(scope, TENANT))
        for command in commands:
            stranger = await pgclient.connect("127.0.0.1", service.port, password=key.token("tenant", other))
            with pytest.raises(pgwire.ServerError, match="permission denied: the token is for another tenant"):
                await stranger.query(command)
            stranger.close()
        for token in (key.token("tenant", TENANT), key.token("pageserverapi")):
            client = await pgclient.connect("127.0.0.1", service.port, password=token)
            assert await client.query(commands[2])
            await client.start_copy_both(commands[3])
            client.close()
    finally:
        await service.stop()


async def ask(client: pgclient.PgClient, version: int, *requests: Request) -> list[pagestream.Response]:
    """Pipelined requests and their responses."""
    for request in requests:
        client.send_copy_data(encode_request(request, version))
    answers = []
    for _ in requests:
        async with asyncio.timeout(10):
            payload = await client.next_copy_data()
        assert payload is not None
        answers.append(pagestream.parse_response(payload, version))
    return answers


@pytest.mark.parametrize("version", [2, 3])
async def test_pagestream(client: pgclient.PgClient, timeline: Timeline, version: int) -> None:
    await client.start_copy_both(f"pagestream_v{version} {IDS}")
    lsn = timeline.last_record_lsn
    size = (await timeline.relations.size(RelTag(*PG_CLASS), lsn)) or 0
    assert size > 5
    requests = [
        Request(pagestream.EXISTS, MAX, lsn, PG_CLASS, 1),
        Request(pagestream.EXISTS, MAX, lsn, (1663, 5, 99999, 0), 2),
        Request(pagestream.NBLOCKS, lsn, lsn, PG_CLASS, 3),
        Request(pagestream.NBLOCKS, lsn, lsn, (1663, 5, 99999, 2), 4),
        Request(pagestream.DB_SIZE, MAX, 0, (5,), 5),
        Request(pagestream.GET_SLRU_SEGMENT, MAX, 0, (keys.CLOG, 0), 6),
        *(Request(pagestream.GET_PAGE, MAX, lsn, (*PG_CLASS, block), 10 + block) for block in range(size + 1)),
        Request(pagestream.NBLOCKS, MAX, lsn, PG_CLASS, 99),
    ]
    answers = await ask(client, version, *requests)
    if version == 3:
        assert [answer.request for answer in answers] == requests
    payloads = [answer.payload for answer in answers]
    assert payloads[:4] == [b"\1", b"\0", struct.pack("!I", size), bytes(4)]
    assert struct.unpack("!q", payloads[4])[0] > 6 << 20
    assert len(payloads[5]) == 4 + 8192 and payloads[5][:4] == struct.pack("!I", 1)
    for block in range(size):
        assert payloads[6 + block] == await timeline.get(*keys.relation_block(RelTag(*PG_CLASS), block), lsn)
    assert payloads[6 + size] == bytes(8192)  # beyond the end
    assert payloads[-1] == payloads[2]


async def test_errors_of_requests_leave_the_stream_open(client: pgclient.PgClient, timeline: Timeline) -> None:
    await client.start_copy_both(f"pagestream_v3 {IDS}")
    tip = timeline.last_record_lsn
    page = (*PG_CLASS, 0)
    answers = await ask(
        client,
        3,
        Request(pagestream.GET_PAGE, tip, tip + 8, page, 1),
        Request(pagestream.GET_PAGE, 0, 0, page, 2),
        Request(pagestream.GET_PAGE, 8, 0, page, 3),
        Request(pagestream.GET_PAGE, MAX, tip + 8, page, 4),
        Request(pagestream.NBLOCKS, MAX, tip, (1663, 5, 99999, 0), 5),
        Request(pagestream.NBLOCKS, MAX, tip, (1663, 5, 0, 0), 6),
        Request(pagestream.GET_SLRU_SEGMENT, MAX, tip, (0, 77), 7),
        Request(pagestream.GET_PAGE, MAX, tip, page, 8),
    )
    errors = [answer.error for answer in answers]
    assert errors[-1] is None and len(answers[-1].payload) == 8192
    expected = (
        *("Bad request: ", "Bad request: invalid LSN(0)", "Bad request: tried to request a page version that was garbage"),
        *("LSN timeout: ", "Not found: ", "Bad request: ", "Not found: "),
    )
    for error, prefix in zip(errors[:-1], expected, strict=True):
        assert error is not None and error.startswith(prefix), (error, prefix)


async def test_commands_that_are_refused(service: PageService) -> None:
    client = await pgclient.connect("127.0.0.1", service.port)
    for command, text in (
        ("nonsense", "unknown command"),
        ("pagestream_v3 x y", "not a tenant id"),
        (f"pagestream_v3 {TENANT} {TimelineId.generate()}", "was not found"),
        (f"basebackup {TenantId.generate()} {TIMELINE}", "bound to tenant"),
        (f"basebackup {IDS} --wrong", "unknown option --wrong"),
        (f"basebackup {IDS} 0/8", "invalid basebackup lsn"),
        (f"basebackup {IDS} 7F/0", "did not reach 7F/0"),
        (f"basebackup {IDS} seven", "not an LSN"),
    ):
        with pytest.raises(pgwire.ServerError, match=text):
            await client.query(command)
    assert await client.query("set statement_timeout=1") == []
    client.close()


async def test_a_malformed_request_ends_only_its_connection(service: PageService) -> None:
    client = await pgclient.connect("127.0.0.1", service.port)
    await client.start_copy_both(f"pagestream_v3 {IDS}")
    client.send_copy_data(b"\x63 not a request")
    with pytest.raises(pgwire.ServerError, match="unknown pagestream request tag 99"):
        await client.next_copy_data()
    again = await pgclient.connect("127.0.0.1", service.port)
    await again.start_copy_both(f"pagestream_v3 {IDS}")
    assert (await ask(again, 3, Request(pagestream.EXISTS, MAX, 0, PG_CLASS)))[0].payload == b"\1"
    again.close()


async def fetch(service: PageService, options: str) -> dict[str, bytes]:
    """The members of a basebackup in order; directories have no content."""
    client = await pgclient.connect("127.0.0.1", service.port)
    content = b"".join([chunk async for chunk in client.copy_out(f"basebackup {IDS} {options}")])
    client.close()
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        return {m.name: (f.read() if (f := archive.extractfile(m)) else b"") for m in archive.getmembers()}


#: libpq, as client libraries use it. In a process of its own: it holds the interpreter while it waits.
LIBPQ_CLIENT = """
import sys
from psycopg import pq
connection = pq.PGconn.connect(sys.argv[1].encode())
assert connection.status == pq.ConnStatus.OK, connection.error_message
assert connection.prepare(b"s0", sys.argv[2].encode()).status == pq.ExecStatus.COMMAND_OK
assert connection.describe_prepared(b"s0").nfields == 0
assert connection.exec_prepared(b"s0", None).status == pq.ExecStatus.COPY_OUT
while (data := connection.get_copy_data(0))[0] > 0:
    sys.stdout.buffer.write(data[1])
assert connection.get_result().status == pq.ExecStatus.COMMAND_OK and connection.get_result() is None
"""


async def test_basebackup_by_the_extended_protocol(service: PageService) -> None:
    address = f"host=127.0.0.1 port={service.port} user=u dbname=d gssencmode=disable"
    command = [sys.executable, "-c", LIBPQ_CLIENT, address, f"basebackup {IDS}"]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, timeout=30)
    assert done.returncode == 0, done.stderr.decode()
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        assert "global/pg_control" in archive.getnames()


async def test_a_lease_is_granted_above_the_cutoff_only(client: pgclient.PgClient, timeline: Timeline) -> None:
    command = f"lease lsn {IDS}"
    ((first,),) = await client.query(f"{command} {format_lsn(timeline.last_record_lsn)}")
    ((second,),) = await client.query(f"{command} {format_lsn(timeline.last_record_lsn)}")
    assert first is not None and second is not None and int(first) <= int(second)
    assert timeline.retention.advance(timeline.retention.cutoff_lsn, int(second) - 1) == []
    assert await client.query(f"{command} {format_lsn(timeline.retention.cutoff_lsn - 8)}") == [[None]]
    with pytest.raises(pgwire.ServerError, match="expected lease lsn"):
        await client.query(f"{command}")


async def test_basebackup(service: PageService, timeline: Timeline) -> None:
    lsn = timeline.last_record_lsn
    members = await fetch(service, f"{format_lsn(lsn)} --gzip")
    names = list(members)
    assert names[-2] == "global/pg_control" and names[-1].startswith("pg_wal/0000000100000000000000")
    assert {"base/1", "base/5/PG_VERSION", "base/5/pg_filenode.map", "global/pg_filenode.map", "pg_xact/0000"} <= set(names)
    assert {"pg_multixact/offsets/0000", "pg_multixact/members/0000", "pg_hba.conf", "postgresql.auto.conf"} <= set(names)
    assert members["PG_VERSION"] == b"15\n" and len(members["base/5/pg_filenode.map"]) == 512
    assert members["neon.signal"] == members["zenith.signal"] == f"PREV LSN: {format_lsn(timeline.prev_record_lsn)}".encode()
    control = ControlFile.parse(members["global/pg_control"])
    assert (control.state, control.checkpoint_lsn, control.checkpoint.redo) == (DBState.SHUTDOWNED, 0, skip_page_header(lsn))
    segment = members[names[-1]]
    header = framing.parse_page_header(segment)
    assert len(segment) == 16 << 20 and header.system_identifier == control.system_identifier
    page = framing.parse_page_header(segment[lsn % (16 << 20) // 8192 * 8192 :])
    assert page.page_addr == lsn - lsn % 8192 and page.remaining_len == lsn % 8192 - page.size


async def test_skeleton(service: PageService, timeline: Timeline) -> None:
    members = await fetch(service, "--skeleton")
    assert list(members)[-3:] == ["neon.relation_sizes", "neon.catalog_pages", "global/pg_control"]
    sizes = block_map.parse_relation_sizes(members["neon.relation_sizes"])
    known = await timeline.relations.relation_sizes(timeline.last_record_lsn)
    assert {tuple(row)[:4]: row["nblocks"] for row in sizes} == {tuple(tag): blocks for tag, blocks in known.items()}
    pages = block_map.parse_catalog_pages(members["neon.catalog_pages"])
    assert 60 < len(pages) < 200
    for row in pages[:: max(len(pages) // 10, 1)]:
        tag = RelTag(*(int(row[name]) for name in ("spc", "db", "rel", "fork")))
        assert row["block"] < known[tag]
        expected = await timeline.get(*keys.relation_block(tag, int(row["block"])), timeline.last_record_lsn)
        assert row["page"].tobytes() == expected
    databases = {int(row["db"]) for row in pages}
    assert databases == {0, 5}  # not the templates
