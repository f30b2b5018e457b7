"""Finds the objects of a source that are not copied: those that the user excludes, the provider's, and their dependents."""

import re
from dataclasses import dataclass

from neon_services.compute.jobs.follow.follower import some
from neon_services.ground.errors import NeonError
from neon_services.protocols.follow import Exclusions, name_pattern
from neon_services.source.sessions import Session, column, rows

#: Each provider's objects, by the name of a role that only this provider has.
_PROVIDERS = {
    "supabase_auth_admin": Exclusions(
        [
            "realtime",
            "_realtime",
            "_analytics",
            "_supavisor",
            "graphql",
            "graphql_public",
            "pgbouncer",
            "pgsodium*",
            "net",
            "supabase_functions",
        ],
        extensions=["supabase_vault", "pg_graphql", "pgsodium", "pg_net", "pgjwt"],
    ),
    "rds_superuser": Exclusions(extensions=["aws_*", "rds_*", "apg_*", "aurora_*", "log_fdw", "pg_transport"]),
    "cloudsqlsuperuser": Exclusions(["google_vacuum_mgmt"], extensions=["google_*"]),
    # Azure grants privileges on the catalog, also on functions that only it has.
    "azure_pg_admin": Exclusions(["pg_catalog"], extensions=["azure", "azure_*", "pgaadauth", "pg_qs", "pgms_*"]),
    "neon_superuser": Exclusions(["neon", "neon_migration"], extensions=["neon", "neon_utils", "pg_session_jwt"]),
}
#: These have the customer's data, which only the customer may leave behind. The functions of auth stay for the policies.
_OF_CUSTOMERS = {"supabase_auth_admin": Exclusions(["storage", "vault"], ["auth.*"])}
#: pg_cron exists in only one database of a server, and has the customer's jobs.
_OF_ALL_CUSTOMERS = Exclusions(extensions=["pg_cron"])
_NAMED = """
SELECT 'schema' AS kind, tableoid AS class, oid, nspname::text AS name FROM pg_namespace WHERE nspname ~ %s
UNION ALL SELECT 'table', c.tableoid, c.oid, nspname || '.' || relname
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE (c.oid >= 16384 OR c.oid = 'pg_largeobject'::regclass) AND relkind IN ('r', 'p', 'v', 'm', 'f', 'S')
    AND nspname || '.' || relname ~ %s
UNION ALL SELECT 'extension', tableoid, oid, extname FROM pg_extension WHERE extname ~ %s
"""
#: The named objects with their contents and parts, and then the other objects that need one of those.
_OBJECTS = f"""
WITH RECURSIVE gone AS (
    SELECT class, oid FROM ({_NAMED}) named
    UNION SELECT classid, objid FROM gone JOIN pg_depend ON (refclassid, refobjid) = (class, oid)
        WHERE deptype <> 'n' OR class = 'pg_namespace'::regclass
), needing AS (
    SELECT classid, objid FROM gone JOIN pg_depend ON (refclassid, refobjid) = (class, oid) EXCEPT TABLE gone
)
SELECT is_gone, oid::int8, CASE WHEN class = 'pg_class'::regclass THEN 'relation' ELSE type END, object_names,
    pg_describe_object(class, oid, 0),
    class = 'pg_constraint'::regclass AND EXISTS (SELECT FROM pg_constraint k WHERE k.oid = found.oid AND contype = 'f')
FROM (SELECT true AS is_gone, * FROM gone UNION ALL SELECT false, * FROM needing) found,
    pg_identify_object_as_address(class, oid, 0)
"""


@dataclass(frozen=True, slots=True)
class Object:
    is_excluded: bool  #: if false, the object is left out because it depends on an excluded one
    oid: int
    kind: str
    names: list[str]  #: the parts of the qualified name, beginning with the schema
    description: str
    is_foreign_key: bool

    @property
    def can_be_omitted(self) -> bool:
        """Return whether the object can be left out because no query reads it and nothing depends on it."""
        return self.is_foreign_key or self.kind in ("trigger", "event trigger")


class Scope:
    """The objects of one database that exclusions affect."""

    def __init__(self, objects: list[Object]) -> None:
        self._excluded = [found for found in objects if found.is_excluded]
        self._omitted = [found for found in objects if not found.is_excluded and found.can_be_omitted]
        self._broken = sorted(found.description for found in objects if not (found.is_excluded or found.can_be_omitted))
        self._schemas = {found.names[0] for found in self._excluded if found.kind == "schema"}
        self._members = {tuple(found.names) for found in self._excluded}
        self._entries: set[tuple[str, str]] = set()
        for found in (*self._omitted, *(found for found in self._excluded if found.kind in ("extension", "event trigger"))):
            kind = "CONSTRAINT" if found.is_foreign_key else found.kind.upper()
            if len(found.names) == 1:
                self._entries.add(("-", f"{kind} {found.names[0]}"))
            else:
                schema, table, name = found.names
                self._entries |= {(schema, f"{kind} {table} {name}"), (schema, f"{kind} {name} ON {table}")}

    async def apply(self, session: Session) -> None:
        """Hide the excluded relations from the queries of ``publication.py`` in this session."""
        oids = [found.oid for found in self._excluded if found.kind == "relation"]
        await column(session, "SELECT set_config('follow.excluded', %s::int8[]::text, false)", oids)

    def dump_options(self) -> list[str]:
        tables = (found.names for found in self._excluded if found.kind == "relation" and found.names[0] not in self._schemas)
        return [*(f"-N{_quoted([name])}" for name in self._schemas), *(f"-T{_quoted(names)}" for names in tables)]

    def omits(self, kind: str, schema: str, name: str) -> bool:
        """Return whether to leave out a dump's entry that no option of pg_dump can exclude."""
        if kind not in ("COMMENT", "ACL"):
            return schema in self._schemas or (schema, f"{kind.removeprefix('FK ')} {name}") in self._entries
        name = name.replace('"', "")
        # pg_dump writes the privileges on an extension's members, whatever is excluded.
        member = re.split(r"[(.]", name.partition(" ")[2])[0]
        is_of_member = kind == "ACL" and ((member,) if schema == "-" else (schema, member)) in self._members
        return schema in self._schemas or (schema, name) in self._entries or is_of_member

    def refusal(self) -> str:
        if not self._broken:
            return ""
        return f"{some(self._broken)} need what is left out: exclude their tables or schemas too, or change them at the source"

    def warnings(self) -> list[str]:
        omitted = sorted(found.description for found in self._omitted)
        return [f"these need what is left out, and are left out too: {some(omitted)}"] if omitted else []


def _quoted(names: list[str]) -> str:
    return ".".join('"{}"'.format(name.replace('"', '""')) for name in names)


def _patterns(exclusions: Exclusions) -> list[str]:
    lists = exclusions.schemas, exclusions.tables, exclusions.extensions
    return list(map(name_pattern, lists))


async def read_scope(session: Session, exclusions: Exclusions) -> Scope:
    return Scope([Object(*row) for row in await rows(session, _OBJECTS, *_patterns(exclusions))])


async def excluded_names(session: Session, exclusions: Exclusions) -> list[str]:
    """Return a warning for each kind of excluded object."""
    query = f"SELECT kind, array_agg(name ORDER BY name) FROM ({_NAMED}) named GROUP BY kind ORDER BY kind"
    return [
        f"{kind}s that are left out: {some(names, 20)}" for kind, names in await rows(session, query, *_patterns(exclusions))
    ]


async def _require_names(session: Session, wish: Exclusions, needed: list[Exclusions]) -> None:
    """Raise NeonError if the source has one of the ``needed`` objects and the user has not excluded it."""
    excluded, missing = set(await rows(session, _NAMED, *_patterns(wish))), []
    for part in needed:
        for place, (kind, names) in enumerate(
            (("schema", part.schemas), ("table", part.tables), ("extension", part.extensions))
        ):
            for name in names:
                patterns = [name_pattern([name] if other == place else []) for other in range(3)]
                found = set(await rows(session, _NAMED, *patterns)) - excluded
                if any(kind != "table" or full.partition(".")[0] not in wish.schemas for *_, full in found):
                    missing.append(f"--exclude-{kind} '{name}'")
    if missing:
        fix = f"leave them behind with {' '.join(missing)}, or copy them with --include-provider"
        raise NeonError(f"the managed service keeps some of your data in objects of its own: {fix}")


async def complete(session: Session, wish: Exclusions) -> Exclusions:
    """Add the provider's own objects to the user's exclusions.

    Raises NeonError for a name that matches nothing, which is probably mistyped.
    """
    for place, (kind, names) in enumerate((("schema", wish.schemas), ("table", wish.tables), ("extension", wish.extensions))):
        for name in names:
            schemas, tables, extensions = ([name] if other == place else [] for other in range(3))
            if not await excluded_names(session, Exclusions(schemas, tables, extensions)):
                form = "SCHEMA.TABLE" if kind == "table" else "its name"
                raise NeonError(f"the source has no {kind} {name!r} to exclude: give {form}, without quotes")
    roles = await column(session, "SELECT rolname FROM pg_roles WHERE rolname = ANY(%s) ORDER BY 1", list(_PROVIDERS))
    parts = [wish]
    if roles and wish.of_provider:
        await _require_names(session, wish, [_OF_ALL_CUSTOMERS, *filter(None, map(_OF_CUSTOMERS.get, roles))])
        parts += map(_PROVIDERS.__getitem__, roles)
    return Exclusions(
        [name for part in parts for name in part.schemas],
        [name for part in parts for name in part.tables],
        [name for part in parts for name in part.extensions],
    )
