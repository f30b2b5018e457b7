"""A database's schema as pg_dump writes it, split into objects. No list of ours decides what belongs to a schema."""

import asyncio
import hashlib
import re
from collections import defaultdict
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import NamedTuple

from neon_services.compute.jobs.follow.subscriber.scope import Scope, read_scope
from neon_services.ground.errors import NeonError
from neon_services.protocols.follow import Exclusions
from neon_services.source.sessions import Session, column

#: pg_dump gives up before the default deadlock_timeout, so that a migration at the source is not the victim of a deadlock.
_OPTIONS = "-ws --lock-wait-timeout=900 --no-publications --no-subscriptions --no-tablespaces --no-security-labels"
_HEADER = re.compile(
    r"(?m)^(SET default_table_access_method = .*\n\n)?--\n-- Name: (.*); Type: (.*); Schema: (.*); Owner: .*\n--\n"
)
_FOOTER = "--\n-- PostgreSQL database dump complete\n"
#: ``Subscription.disarm_triggers`` keeps the source's modes for the cutover.
_TRIGGER_MODE = re.compile(r"(?m)^ALTER ((FOREIGN )?TABLE .* ENABLE (\w+ )?TRIGGER .*|EVENT TRIGGER .* ENABLE( \w+)?);\n+")
#: CLUSTER leaves this mark on an index. It is maintenance, and changes no row.
_CLUSTERED = re.compile(r"(?m)\n*^ALTER TABLE .* CLUSTER ON .*;$")
#: Only a superuser can become their owner, and no role of the source is one here. Nobody else sees the restore's transaction.
_OF_SUPERUSERS = ("EVENT TRIGGER", "FOREIGN DATA WRAPPER")
_AS_SUPERUSERS = """
WITH raised AS (UPDATE pg_authid SET rolsuper = true WHERE NOT rolsuper RETURNING oid)
SELECT set_config('follow.raised', array_agg(oid)::text, true) FROM raised;
{}
UPDATE pg_authid SET rolsuper = false WHERE oid = ANY(current_setting('follow.raised')::oid[]);
"""
_CATALOGS = """
SELECT oid::regclass::text FROM pg_class WHERE relnamespace = 'pg_catalog'::regnamespace AND relkind = 'r' AND NOT relisshared
    AND relname !~ '^pg_(statistic(_ext_data)?$|largeobject|subscription)' AND has_table_privilege(oid, 'SELECT') ORDER BY oid
"""
_VIEWS = "SELECT (oid, rolname)::text FROM pg_roles UNION ALL SELECT m::text FROM pg_user_mappings m"


class Name(NamedTuple):
    kind: str
    schema: str
    name: str

    def __str__(self) -> str:
        if self.kind in ("ACL", "COMMENT"):
            what = "a privilege of" if self.kind == "ACL" else "the comment on"
            return f"{what} {self.name}" + ("" if self.schema == "-" else f" in {self.schema}")
        return f"{self.kind.lower()} {'' if self.schema == '-' else f'{self.schema}.'}{self.name}"


def digest(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]


class Dump:
    """A function's body may look like a header. That only splits the function in two: every byte is compared and restored."""

    def __init__(self, text: str, scope: Scope) -> None:
        end, self.scope = text.rindex(_FOOTER), scope
        headers = list(_HEADER.finditer(text, 0, end))
        starts = [*(header.start() for header in headers), end]
        script, access_method, bodies = [text[: starts[0]]], "", defaultdict[Name, list[str]](list)
        for header, stop in zip(headers, starts[1:], strict=True):
            name, body, access_method = Name(*header.group(3, 4, 2)), text[header.end() : stop], header[1] or access_method
            if scope.omits(*name):
                script.append(header[1] or "")
                continue
            script += header[0], _AS_SUPERUSERS.format(body) if name.kind in _OF_SUPERUSERS else body
            if name.kind in ("TRIGGER", "EVENT TRIGGER"):
                body = re.sub(r";\n+", ";\n", _TRIGGER_MODE.sub("", body))
            elif name.kind in ("INDEX", "CONSTRAINT"):
                body = _CLUSTERED.sub("", body)
            elif name.kind in ("ACL", "DEFAULT ACL"):  # their order is that of the grants
                body = "\n".join(sorted(body.splitlines()))
            elif name.kind in ("TABLE", "MATERIALIZED VIEW") and " = heap;" not in access_method:
                body += access_method
            if body.strip():
                bodies[name].append(body.strip())
        self.script = "".join([*script, text[end:]])
        self.objects = {name: "\n".join(sorted(texts)) for name, texts in bodies.items()}
        self.digest = digest(sorted(self.objects.items()))


async def dump(programs: Path, conninfo: str, scope: Scope, whose: str, *, is_sql_ascii: bool) -> Dump:
    """In a database of the encoding SQL_ASCII, comments and bodies can hold any bytes. Raises NeonError."""
    options = *_OPTIONS.split(), *scope.dump_options(), "-E", "SQL_ASCII" if is_sql_ascii else "UTF8", "--dbname", conninfo
    text = await run(f"read {whose} schema", b"", programs / "pg_dump", *options)
    return Dump(text.decode(errors="surrogateescape"), scope)


async def restore(programs: Path, conninfo: str, script: str) -> None:
    """In one transaction. Raises NeonError."""
    options = "-Xqw1", "--set=ON_ERROR_STOP=1", "--dbname", conninfo, "-f-"
    await run("create the source's schema", script.encode(errors="surrogateescape"), programs / "psql", *options)


class Dumper:
    """Of one database. pg_dump locks every table, so it runs only after a row of some catalog has changed."""

    def __init__(self, programs: Path, conninfo: str, exclusions: Exclusions, whose: str) -> None:
        self._programs, self._conninfo, self._exclusions, self._whose = programs, conninfo, exclusions, whose
        self._last: tuple[list[object], Dump] | None = None

    async def current(self, session: Session) -> Dump:
        """Also applies the dump's scope to the session."""
        but = {"pg_description": "WHERE classoid <> 'pg_subscription'::regclass"}  # the follower's memory
        versions = (f"SELECT xmin::text || ctid FROM {name} {but.get(name, '')}" for name in await column(session, _CATALOGS))
        query = f"SELECT sum(hashtextextended(version, 0)) FROM ({' UNION ALL '.join([*versions, _VIEWS])}) AS t(version)"
        stamp = await column(session, query)
        if self._last is None or self._last[0] != stamp:
            scope = await read_scope(session, self._exclusions)
            is_sql_ascii = session.info.parameter_status("server_encoding") == "SQL_ASCII"
            self._last = stamp, await dump(self._programs, self._conninfo, scope, self._whose, is_sql_ascii=is_sql_ascii)
        await self._last[1].scope.apply(session)
        return self._last[1]


async def run(what: str, script: bytes, *command: str | Path) -> bytes:
    process = await asyncio.create_subprocess_exec(
        *command, stdin=PIPE if script else DEVNULL, stdout=PIPE, stderr=PIPE, env={}
    )
    try:
        output, complaint = await process.communicate(script or None)
    finally:
        if process.returncode is None:
            process.kill()
    if process.returncode:
        raise NeonError(f"cannot {what}: {' '.join(complaint[-700:].decode(errors='replace').split()).rstrip('.')}")
    return output
