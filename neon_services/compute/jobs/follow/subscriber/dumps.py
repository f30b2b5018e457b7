"""A database's schema as the objects of pg_dump's archive. No list of ours decides what belongs to a schema."""

import asyncio
import hashlib
import itertools
import re
import tempfile
from collections import defaultdict
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import NamedTuple

from neon_services.compute.jobs.copying.archive import Entry, read_entries
from neon_services.compute.jobs.follow.subscriber.scope import Scope, read_scope
from neon_services.ground.errors import NeonError
from neon_services.protocols.follow import Exclusions
from neon_services.source.sessions import Session, column

#: pg_dump gives up before the default deadlock_timeout, so that a migration at the source is not the victim of a deadlock.
_OPTIONS = "-ws -Fc --lock-wait-timeout=900 --no-publications --no-subscriptions --no-security-labels"
_NO_OBJECTS = ("ENCODING", "STDSTRINGS", "SEARCHPATH", "DATABASE", "DATABASE PROPERTIES")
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


def _definition(entry: Entry) -> str:
    """Return what must be equal on both sides."""
    text = entry.create
    if entry.kind in ("TRIGGER", "EVENT TRIGGER"):
        text = re.sub(r";\n+", ";\n", _TRIGGER_MODE.sub("", text))
    elif entry.kind in ("INDEX", "CONSTRAINT"):
        text = _CLUSTERED.sub("", text)
    elif entry.kind in ("ACL", "DEFAULT ACL"):  # their order is that of the grants
        text = "\n".join(sorted(text.splitlines()))
    if entry.access_method not in ("", "heap"):
        text += f"\nUSING {entry.access_method}"
    if entry.has_own_owner:
        text += f"\nOWNER TO {entry.owner}"
    return text.strip()


def _name(entry: Entry) -> Name:
    return Name(entry.kind, entry.schema or "-", entry.name)


def _is_object(entry: Entry) -> bool:
    """Return whether an entry is a schema object. An archive also has settings for its restore, and the database itself."""
    is_of_database = entry.kind in ("ACL", "COMMENT") and entry.name.startswith("DATABASE ")
    return entry.kind not in _NO_OBJECTS and not is_of_database


class Dump:
    """The objects of an archive that are within a scope."""

    def __init__(self, archive: bytes, scope: Scope) -> None:
        self._archive, self.scope = archive, scope
        entries = filter(_is_object, read_entries(archive, "surrogateescape"))
        self._entries = [entry for entry in entries if not scope.omits(*_name(entry))]
        definitions = defaultdict[Name, list[str]](list)
        for entry in self._entries:
            if definition := _definition(entry):
                definitions[_name(entry)].append(definition)
        self.objects = {name: "\n".join(sorted(texts)) for name, texts in definitions.items()}
        self.digest = digest(sorted(self.objects.items()))

    async def script(self, programs: Path) -> str:
        """Return the SQL that creates the objects. Raises NeonError."""
        parts = []
        for needs_superusers, entries in itertools.groupby(self._entries, lambda entry: entry.kind in _OF_SUPERUSERS):
            with tempfile.NamedTemporaryFile("w") as chosen:
                print(*(f"{entry.id};" for entry in entries), sep="\n", file=chosen, flush=True)
                options = "--file=-", "--no-tablespaces", f"--use-list={chosen.name}"
                output = await run("write the schema as SQL", self._archive, programs / "pg_restore", *options)
            text = output.decode(errors="surrogateescape")
            parts.append(_AS_SUPERUSERS.format(text) if needs_superusers else text)
        return "".join(parts)


async def dump(programs: Path, conninfo: str, scope: Scope, whose: str, *, is_sql_ascii: bool) -> Dump:
    """Dump a database's schema. With the encoding SQL_ASCII, comments and bodies can hold any bytes. Raises NeonError."""
    options = *_OPTIONS.split(), *scope.dump_options(), "-E", "SQL_ASCII" if is_sql_ascii else "UTF8", "--dbname", conninfo
    return Dump(await run(f"read {whose} schema", b"", programs / "pg_dump", *options), scope)


async def restore(programs: Path, conninfo: str, script: str) -> None:
    """Run a restore script in one transaction. Raises NeonError."""
    options = "-Xqw1", "--set=ON_ERROR_STOP=1", "--dbname", conninfo, "-f-"
    await run("create the source's schema", script.encode(errors="surrogateescape"), programs / "psql", *options)


class Dumper:
    """Caches one database's dump. pg_dump locks every table, so it runs only after a row of some catalog has changed."""

    def __init__(self, programs: Path, conninfo: str, exclusions: Exclusions, whose: str) -> None:
        self._programs, self._conninfo, self._exclusions, self._whose = programs, conninfo, exclusions, whose
        self._last: tuple[list[object], Dump] | None = None

    @property
    def last(self) -> Dump:
        assert self._last is not None
        return self._last[1]

    async def current(self, session: Session) -> Dump:
        """Return an up-to-date dump, and apply its scope to the session."""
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
