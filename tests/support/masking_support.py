"""Schema-only and masked branches through the API, and all the bytes that the storage has of a branch."""

import asyncio
import json
import re
import urllib.error

from neon_services.ground.auth import Scope
from neon_services.protocols import pgclient
from tests.support.api_support import refusal_of
from tests.support.control_plane_support import ended_operation
from tests.support.upgrade_support import run_client


class CopyFailed(Exception):
    pass


def rule(name, function=None, **how):
    """For ``table.column`` in neondb's schema public, or for a longer name."""
    names = name.split(".") if isinstance(name, str) else name
    path = ["neondb", "public"][: 4 - len(names)] + names
    fields = dict(zip(("database_name", "schema_name", "table_name", "column_name"), path, strict=True))
    return fields | (how or {"masking_function": function})


KEEP_THE_REST = rule("*.*.*.*", keep=True)


def left_out(*tables):
    """The rules that accept a copy without the large objects, or without the rows of an extension's table."""
    return [rule(f"{table}.all_rows", "NULL") for table in tables]


def begin_copy(project, rules=None, **wish):
    body = {"branch": wish, "endpoints": [{"type": "read_write"}]}
    if rules is None:
        return project.api("POST", f"{project.path}/branches", body | {"branch": wish | {"init_source": "schema-only"}})
    return project.api("POST", f"{project.path}/branch_anonymized", {"branch_create": body, "masking_rules": rules})


def await_copy(project, answer, timeout=400):
    if error := ended_operation(project.api, answer["operations"][0], timeout).get("error"):
        raise CopyFailed(error)
    return answer["branch"]["id"]


def copy(project, rules=None, **wish):
    """The ID of the branch. A failure looks the same whether or not it comes before the answer."""
    try:
        return await_copy(project, begin_copy(project, rules, **wish))
    except urllib.error.HTTPError as error:
        raise CopyFailed(refusal_of(error)[1]) from None


def schema_dump(project, branch=None):
    """Of all roles and databases, by stock pg_dumpall."""
    options = ("--schema-only", "--no-role-passwords", "--no-subscriptions", "--restrict-key=same", "--encoding=UTF8")
    major = project.api("GET", project.of(branch))["branch"]["pg_version"]
    dump = run_client(
        major,
        "pg_dumpall",
        *options,
        "--dbname",
        project.conninfo("root", branch),
        env={"PGPASSWORD": project.password("root", branch)},
    )
    return [line for line in re.sub(r"CREATE USER MAPPING[^;]*;", "", dump).splitlines() if line and not line.startswith("--")]


def ask_storage(port, token, ids, command):
    """What a pageserver or safekeeper answers about a tenant and timeline. Raises ServerError."""

    async def ask():
        parameters = {"options": "-c tenant_id={} timeline_id={}".format(*ids)}
        client = await pgclient.connect("127.0.0.1", port, parameters=parameters, password=token)
        try:
            if "backup" in command:
                return b"".join([piece async for piece in client.copy_out(command.format(*ids))])
            return await (client.start_copy_both if command.startswith(("START", "page")) else client.query)(
                command.format(*ids)
            )
        finally:
            client.close()

    return asyncio.run(ask())


def pages_and_wal(project, branch):
    """Every file of a branch, and all its WAL since initdb, from which every earlier version of a page is made."""
    whole = project.whole
    tenant, timeline = ids = whole.branch_of(project.path, branch)
    pages = ask_storage(whole.ps_pg_port, whole.token(Scope.PAGESERVER_API), ids, "fullbackup {} {}")
    member = next(keeper for keeper in whole.safekeepers if keeper.id in whole.members(*ids))
    places = (member.process.directory, whole.base / "remote-wal")
    segments = [path for place in places for path in place.glob(f"**/{tenant}/{timeline}/0000*")]
    assert min(path.name for path in segments).startswith("000000010000000000000001")
    return pages, b"".join(path.read_bytes() for path in segments)


def specs_on_host(whole):
    """Those that the compute agent was given, by endpoint."""
    files = (path for kind in ("ep", "past", "copy") for path in whole.control.agent.directory.glob(f"{kind}-*.json"))
    return {path.stem: json.loads(path.read_text())["spec"] for path in files}
