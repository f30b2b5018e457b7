"""docs/use/import-export.md and follow.md on three servers: Debian's own Postgres becomes a project, and that a directory."""

import re
from functools import partial

from tests.harness import profile
from tests.harness.manual import documented
from tests.oracles.suites.other_release import RELEASES
from tests.stories.cluster import Cluster, Failed
from tests.stories.deployed import wait_until_healthy
from tests.stories.layouts import EVERY_SERVICE, SERVERS
from tests.stories.runbooks import expect

NAME = "transfer"
#: The owner of the source's database. The import keeps its password, but the control plane does not learn it.
_OWNER = "postgres"
_PASSWORD = "not-a-secret-but-a-test-value"
_MAJOR = RELEASES[profile.RELEASE][0]
#: The source runs beside the services of this host. Followers on the other hosts reach it over the lab's network.
_SOURCE = "one"
_MAKE_SOURCE = f"""
    pg_createcluster {_MAJOR} old --locale en_US.UTF-8 --port 5440 -o listen_addresses='*' -- -k
    printf 'host %s all all scram-sha-256\\n' all replication >> /etc/postgresql/{_MAJOR}/old/pg_hba.conf
    pg_ctlcluster {_MAJOR} old start
"""


def run() -> None:
    with Cluster(NAME, EVERY_SERVICE) as cluster:
        projects = cluster.variables["neon_projects"]
        cluster.variables |= {"neon_projects": [], "postgres_locales": ["en_US.UTF-8"], "import_port": 5440}
        cluster.make_hosts(*SERVERS, also="locales")
        cluster.play("site.yml")
        make_source(cluster)
        import_project(cluster)
        cluster.variables["neon_projects"] = projects
        put_into_production(cluster)
        export_project(cluster)
        follow_and_cut_over(cluster)
        follow_a_part(cluster)
        lose_the_last_stored_password(cluster)


def on(cluster: Cluster, host: str, command: str, user: str = "root") -> str:
    return cluster.lab("exec", host, "--", "/usr/sbin/runuser", "-l", user, "-c", f"set -e; {command}", patience_s=600)


def on_source(cluster: Cluster, statements: str) -> None:
    on(cluster, _SOURCE, f'psql -p 5440 shop -c "{statements}"', "postgres")


def import_command(cluster: Cluster, project: str) -> str:
    names = {"old-server": cluster.address(_SOURCE), "shop": project}
    return documented("ansible-playbook neon_services.cluster.import", names)


def expect_no_password(cluster: Cluster, said: str) -> None:
    if any(_PASSWORD in text for text in (said, *(on(cluster, host, "journalctl") for host in SERVERS))):
        raise Failed("the source's password is in a log")


def make_source(cluster: Cluster) -> None:
    on(cluster, _SOURCE, _MAKE_SOURCE)
    on(cluster, _SOURCE, "createdb -p 5440 shop", "postgres")
    on_source(cluster, "CREATE TABLE words AS SELECT unnest('{a,B}'::text[]) w")
    on_source(cluster, "GRANT CREATE ON SCHEMA public TO PUBLIC")  # for the table of the story's clients
    on_source(cluster, f"ALTER ROLE {_OWNER} PASSWORD '{_PASSWORD}'")


def import_project(cluster: Cluster) -> None:
    cluster.variables["import_password"] = "mistyped"
    cluster.operate(import_command(cluster, "shop"), fails_with="password authentication failed")
    cluster.variables["import_password"] = _PASSWORD
    said = cluster.operate(f"{import_command(cluster, 'shop')} -vvv")
    expect(said, "\ncopied ")
    expect_no_password(cluster, said)
    uri = re.findall(r'"(postgresql://[^"]+)"', said)[-1]
    cluster.connection.write_text(f"{uri}&hostaddr={cluster.floating_address()}")
    cluster.ask("INSERT INTO words VALUES ('c')")


def put_into_production(cluster: Cluster) -> None:
    """The inventory gives the endpoint its standby. The cluster does not know the password of the database's owner."""
    cluster.connection.unlink()
    cluster.play("site.yml", "--tags", "projects")
    wait_until_healthy(cluster)
    expect(str(cluster.ask("SELECT current_user::text, current_database()::text")), "neondb_owner", "shop")


def export_project(cluster: Cluster) -> None:
    with cluster.serving():
        said = cluster.operate(documented("ansible-playbook neon_services.cluster.export"))
    expect(said, "/srv/shop is a data directory")
    as_owner = partial(on, cluster, re.findall(r"On (\w+), ", said)[-1], user="postgres")
    as_owner(documented("/usr/lib/postgresql/15/bin/pg_ctl", {"15": _MAJOR}))
    expect(as_owner(documented("psql -h /tmp")), "shop", "en_US.UTF-8")
    expect(as_owner("psql -h /tmp -p 5433 -U cloud_admin shop -Atc 'TABLE words ORDER BY w'"), "a\nB\nc")


def follow_and_cut_over(cluster: Cluster) -> None:
    """Here the follower is in the sandbox of a real unit."""
    expect(cluster.operate(f"{import_command(cluster, 'live')} -e import_follow=physical"), "The branch main follows")
    on_source(cluster, "INSERT INTO words VALUES ('d')")
    expect(on(cluster, _SOURCE, "neon-admin source live"), "following")
    on(cluster, _SOURCE, f"pg_ctlcluster {_MAJOR} old stop -m fast")
    said = on(cluster, _SOURCE, "neon-admin cutover live")
    expect_no_password(cluster, said)
    uri, live = re.findall(r"postgresql://\S+", said)[-1], cluster.home / "live"
    live.write_text(f"{uri}&hostaddr={cluster.floating_address()}")
    expect(str(cluster.ask("SELECT string_agg(w, '' ORDER BY w) FROM words", live)), "aBd")


def follow_a_part(cluster: Cluster) -> None:
    """Neither excluded table has a key, so the source would be refused with them."""
    on(cluster, _SOURCE, f"pg_conftool {_MAJOR} old set wal_level logical; pg_ctlcluster {_MAJOR} old start")
    on_source(cluster, "CREATE TABLE kept (n int PRIMARY KEY); CREATE SCHEMA logs CREATE TABLE lines ()")
    command = f"{import_command(cluster, 'part')} -e import_follow=logical -e import_dbname=shop -e import_exclude_schemas=logs"
    cluster.operate(command, fails_with="have no replica identity")
    expect(cluster.operate(f"{command} -e import_exclude_tables=public.words"), "The branch main follows")


def lose_the_last_stored_password(cluster: Cluster) -> None:
    cluster.ask("ALTER ROLE neondb_owner PASSWORD 'only-the-owner-knows-this-one'")
    cluster.play("playbooks/verify.yml", fails_with=f"the password of role {_OWNER} is not stored")
