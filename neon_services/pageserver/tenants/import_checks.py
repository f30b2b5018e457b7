"""What an import does about settings, logins, unlogged tables and collations when it has only the source's base backup.

It asks a single-user Postgres on the recovered backup. An import of a running server asks that server before the copy.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from neon_services.protocols.collations import IN_USE
from neon_services.protocols.follow import Consent, Survey, changes_answers
from neon_services.source.consent import judge_source

#: Runs statements, one on each line, in a database.
Run = Callable[[str, str], object]

_SETTING = re.compile(r"(?m)^[ \t]*([\w.]+)[ \t=]*(?:'((?:[^'\\\n]|''|\\.)*)'|([^\s#']+))")
_OF_THE_CONTROL_FILE = ("max_prepared_transactions", "max_locks_per_transaction", "track_commit_timestamp")
_OF_THE_START = ("shared_preload_libraries", "cron.database_name")  # no setting of a role can replace them
_MISMATCHES = f"{IN_USE} SELECT name, stored, actual FROM versions WHERE stored IS DISTINCT FROM actual"
#: Of two entries for one name the later one wins, as ALTER ROLE ALL won over the file at the source.
_ADD_SETTINGS = """
WITH old AS (DELETE FROM pg_db_role_setting WHERE setdatabase = 0 AND setrole = 0 RETURNING setconfig)
INSERT INTO pg_db_role_setting SELECT 0, 0, {}::text[] || coalesce((SELECT setconfig FROM old), '{{}}')
"""
_REBUILD = """
REINDEX DATABASE {0};
ALTER DATABASE {0} REFRESH COLLATION VERSION;
UPDATE pg_collation SET collversion = pg_collation_actual_version(oid) WHERE collversion IS NOT NULL
    AND collencoding IN (-1, pg_char_to_encoding(getdatabaseencoding()))
"""


@dataclass(slots=True)
class BackupChecks:
    """The checks of one import from a base backup, with their warnings."""

    consent: Consent
    warnings: list[str] = field(default_factory=list)
    _settings: dict[str, str] = field(default_factory=dict)

    def read_configuration(self, data: Path) -> None:
        """Read the source's settings from its configuration files. Call this before the recovery, which removes them."""
        if not (data / "postgresql.conf").is_file():
            self.warnings.append("the backup has no postgresql.conf: give the compute the source's settings in the inventory")
        for path in filter(Path.is_file, (data / "postgresql.conf", data / "postgresql.auto.conf")):
            for name, quoted, bare in _SETTING.findall(path.read_text(errors="replace")):
                if name.lower().startswith("include"):
                    self.warnings.append(f"{path.name} includes {quoted or bare}: put those settings into the inventory")
                elif name.lower() in _OF_THE_START and (quoted or bare):
                    self.warnings.append(f"the source has {name} = {quoted or bare}: put that into the inventory")
                elif changes_answers(name.lower()) and name.lower() not in _OF_THE_CONTROL_FILE:
                    self._settings[name.lower()] = bare or re.sub(r"'(')|\\(.)", lambda found: found[1] or found[2], quoted)

    def apply(self, data: Path, run: Run) -> str:
        """Check the recovered cluster and adapt it for the import. Return why the import is refused, or an empty string."""
        # These load psycopg, which is large, and which nothing else in the pageserver needs.
        from psycopg import sql

        from neon_services.source import databases, logins

        def line(statement: str, *parts: sql.Composable) -> str:
            """Format a statement as one line, because single-user mode ends a statement at the end of its line."""
            return sql.SQL(" ".join(statement.split())).format(*parts).as_string() + "\n"

        def rows(query: str, database: str = "template1") -> list[list[Any]]:
            path = data.with_name("rows")
            as_hex = f"SELECT encode(convert_to(coalesce(json_agg(t), '[]')::text, 'UTF8'), 'hex') FROM ({query}) t"
            run(database, line("COPY ({}) TO {}", sql.SQL(" ".join(as_hex.split())), sql.Literal(str(path))))
            found: list[list[Any]] = json.loads(
                bytes.fromhex(path.read_text()), object_pairs_hook=lambda row: [v for _, v in row]
            )
            return found

        unlogged, mismatches, outdated = list[str](), list[str](), list[str]()
        for (name,) in rows("SELECT datname FROM pg_database WHERE datname <> 'template0' AND datconnlimit <> -2"):
            unlogged += (f"{name}.{table}" for (table,) in rows(databases.UNLOGGED % "true", name))
            for collation, stored, actual in rows(_MISMATCHES, name):
                mismatches.append(f"{collation} in {name} ({stored} at the source, {actual} here)")
                outdated.append(name)
        rules = rows(logins.RULES) if (data / "pg_hba.conf").is_file() else None
        found = logins.judge_logins(rows(logins.ROLES), rules, "127.0.0.1")
        refusal, warnings = judge_source(found, Survey(unlogged, mismatches), self.consent, is_backup=True)
        if refusal:
            return refusal
        self.warnings += warnings
        for name in dict.fromkeys(outdated):
            run(name, "".join(line(one, sql.Identifier(name)) for one in _REBUILD.split(";")))
        holders = sql.Literal([*found.admitted, *self.consent.allow_login])
        statements = line("UPDATE pg_authid SET rolpassword = NULL WHERE rolname <> ALL({}::text[])", holders)
        if self._settings:
            statements += line(_ADD_SETTINGS, sql.Literal([f"{name}={value}" for name, value in self._settings.items()]))
        run("template1", statements)
        return ""
