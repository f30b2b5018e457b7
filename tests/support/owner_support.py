"""A project whose specification has two owners, of which ``owner`` owns the database ``app``; sessions of its roles."""

import contextlib
import json
import os
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import psycopg
import pytest

from neon_services.local.services import SUPERUSER, password_hash
from tests.harness.profile import EVERYTHING_COMPILED
from tests.support.cluster import PASSWORD, Cluster, Compute

SETTINGS = {
    "wal_level": "logical",
    "shared_preload_libraries": "pg_stat_statements,pg_cron",
    "cron.database_name": "app",
    "cron.use_background_workers": "on",
    **(EVERYTHING_COMPILED if os.environ.get("NEON_FORCE_JIT") else {}),
}


class Session:
    """One connection, autocommit."""

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self.connection = connection

    def run(self, sql: str) -> list[tuple[Any, ...]]:
        """The rows of the statement, or of the first of several."""
        cursor = self.connection.execute(sql.encode())
        return cursor.fetchall() if cursor.description else []

    def value(self, sql: str) -> Any:
        """The only value that the statement returns."""
        ((value,),) = self.run(sql)
        return value

    def denied(self, *statements: str, match: str | None = None) -> None:
        """Each of the statements must fail for lack of a privilege."""
        for statement in statements:
            try:
                with pytest.raises(psycopg.errors.InsufficientPrivilege, match=match):
                    self.run(statement)
            except BaseException as failure:
                failure.add_note(statement)
                raise


@dataclass
class Project:
    """A running compute. Every role but the superuser has the password ``pw``."""

    compute: Compute

    @property
    def major(self) -> int:
        return self.compute.cluster.major

    def conninfo(self, user: str, database: str = "app", **options: str) -> str:
        """A connection string, by TCP."""
        login = {"user": user, "password": PASSWORD if user == SUPERUSER else "pw", "dbname": database}
        return psycopg.conninfo.make_conninfo(host="127.0.0.1", port=self.compute.port, **(login | options))

    @contextlib.contextmanager
    def session(self, user: str = "owner", database: str = "app", **options: str) -> Iterator[Session]:
        """A new session."""
        with psycopg.connect(self.conninfo(user, database, **options), autocommit=True) as connection:
            yield Session(connection)

    def admin(self, sql: str, database: str = "app") -> list[tuple[Any, ...]]:
        """Run a statement as the superuser."""
        with self.session(SUPERUSER, database) as session:
            return session.run(sql)


@pytest.fixture(name="project", scope="module")
def project_fixture(cluster: Cluster) -> Project:
    """The role ``follower`` of its specification has the option REPLICATION."""
    compute = cluster.make_compute("compute1", None, safekeeper_ports=None, **SETTINGS)
    path = cluster.base / f"{compute.name}.json"
    document = json.loads(path.read_text())
    replication = [{"name": "REPLICATION", "value": "", "vartype": "bool"}]
    for name, options in (("owner", None), ("colleague", None), ("follower", replication)):
        role = {"name": name, "encrypted_password": password_hash("pw", name), "options": options}
        document["spec"]["cluster"]["roles"].append(role)
    document["spec"]["cluster"]["databases"].append({"name": "app", "owner": "owner", "options": None})
    path.write_text(json.dumps(document))
    compute.start()
    return Project(compute)


@pytest.fixture(name="owner")
def owner_fixture(project: Project) -> Iterator[Session]:
    with project.session() as session:
        yield session
