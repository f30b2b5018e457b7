"""Postgres from an apt repository that stands in for PGDG, with Debian's real packages.

In ``newest-major``, the production inventory of init.yml gets the major that it proposes. In ``majors``, a server with Debian's
Postgres adds that major, a project is upgraded, and a broken build is refused.
"""

import json
import re
import shlex

from tests.harness.manual import documented
from tests.stories import three_servers
from tests.stories.apt_repository import AptRepository
from tests.stories.cluster import Cluster, Failed, say
from tests.stories.layouts import SERVERS
from tests.stories.outside import edit
from tests.support.rebuilt_packages import MAJOR as NEW

_OLD = 17
_PROJECTS = ("site.yml", "--tags", "projects")
_UPDATE = "playbooks/update_postgres.yml"
#: What the new server takes from Debian, and Debian's own does not.
_DEPENDENCIES = "liburing2"
_PGDG_KEY = "/usr/share/postgresql-common/pgdg/apt.postgresql.org.asc"
_ORDERS = """
    CREATE TABLE orders (id serial PRIMARY KEY, embedding vector DEFAULT '[1, 2, 3]');
    INSERT INTO orders SELECT FROM generate_series(1, 100)
"""
_STATE = """
    SELECT current_setting('server_version_num')::int / 10000, (SELECT sum(id)::int FROM orders WHERE id <= 100),
           (SELECT vector_dims(embedding) FROM orders WHERE id = 1), 'a' < 'B' COLLATE "en_US.utf8", pg_jit_available()
"""
#: Costly enough for Postgres to compile it.
_COMPILED = """
    SELECT sum(number % 7)::int FROM generate_series(1, 7) number
    WHERE number > 0 OR number > (SELECT count(*) FROM generate_series(1, 100000000))
"""


def start_with_the_newest_major() -> None:
    def answers(cluster: Cluster) -> dict[str, str]:
        return {"Postgres major": ""} | three_servers.production_answers(cluster)

    with three_servers.initialized("newest-major", answers, also=_DEPENDENCIES) as (cluster, operator, _):
        repository = AptRepository(cluster.home)
        version = repository.publish()
        edit(operator, {"https://apt.postgresql.org/pub/repos/apt": repository.serve(cluster, "store")})
        for server in SERVERS:  # only PGDG can sign with its key, so ours takes the place of the file that Debian installs
            divert = f"dpkg-divert --no-rename {_PGDG_KEY}; mkdir -p $(dirname {_PGDG_KEY})"
            on_host(cluster, server, f"{divert}; echo {shlex.quote(repository.key)} > {_PGDG_KEY}")
        three_servers.deploy(cluster, operator)
        three_servers.expect_production(cluster)
        if (found := cluster.ask("SELECT version()"))[0][0].partition(")")[0].split()[-1] != version:
            raise Failed(f"expected Postgres {version}, but found {found}")
        say(found[0][0])
        plan = json.dumps(cluster.ask(f"EXPLAIN ANALYZE {_COMPILED}"))
        if "JIT:" not in plan or cluster.ask(_COMPILED) != [[21]]:
            raise Failed(f"a costly statement is not compiled, or has a wrong result: {plan}")
        for server in SERVERS:
            expect_on_host(cluster, server, f"head -1 {_PGDG_KEY}.distrib", "-----BEGIN PGP PUBLIC KEY BLOCK-----")
            expect_on_host(cluster, server, "ls /usr/lib/postgresql; apt-mark showhold", f"{NEW} postgresql-{NEW}")
            expect_on_host(cluster, server, "pg_lsclusters --no-header", "")
        if changes(operator.run(documented("ansible-playbook neon_services.cluster.site -i inventory"))):
            raise Failed("a second run has changed something")


def add_a_major() -> None:
    with Cluster("majors", {}) as cluster:
        cluster.make_hosts("one", also=f"postgresql-{_OLD}-pgvector,{_DEPENDENCIES}")
        write_inventory(cluster)
        repository = AptRepository(cluster.home)
        deploy(cluster, repository)
        if knows_column_versions(cluster, _OLD) > knows_column_versions(cluster, NEW):
            upgrade_to_an_older_minor(cluster)
        else:
            with cluster.serving():
                upgrade(cluster)
        expect(cluster, NEW)
        cluster.ask("INSERT INTO orders DEFAULT VALUES RETURNING id")  # a sequence that was reset would violate the key
        with cluster.serving():
            update(cluster, repository)
        keep_majors(cluster)


PARTS = {"majors": add_a_major, "newest-major": start_with_the_newest_major}


def on_host(cluster: Cluster, host: str, script: str) -> str:
    return cluster.lab("exec", host, "--", "sh", "-ec", script)


def expect_on_host(cluster: Cluster, host: str, script: str, words: str) -> None:
    if (said := on_host(cluster, host, script)).split() != words.split():
        raise Failed(f"on {host}, {script} says {said!r}, and not {words!r}")


def write_inventory(cluster: Cluster) -> None:
    access = json.loads(cluster.lab("inventory"))["_meta"]["hostvars"]["one"]
    cluster.groups = {group: {"one": {}} for group in ("storage_broker", "control_plane", "proxies", "computes")}
    cluster.groups["pageservers"] = {"one": {"pageserver_node_id": 1}}
    cluster.groups["safekeepers"] = {
        name: access | {"safekeeper_node_id": n, "safekeeper_pg_port": 5453 + n, "safekeeper_http_port": 7675 + n}
        for n, name in enumerate(("one", "sk2", "sk3"), 1)
    }
    cluster.variables |= {
        "neon_machine": "one",
        "mesh_network": "",
        "remote_storage_local_path": "/var/lib/neon/objects",
        "postgres_versions": [_OLD, NEW],
        "neon_extensions": ["vector"],
        "postgres_locales": ["en_US.UTF-8"],
        "neon_projects": [{"name": "shop", "pg_version": _OLD, "branches": [{"name": "rehearsal", "pg_version": NEW}]}],
    }


def deploy(cluster: Cluster, repository: AptRepository) -> None:
    repository.publish()
    cluster.variables["postgres_repository_url"] = url = repository.serve(cluster, "one")
    say("PGDG's key has not signed this repository")
    cluster.play_once("site.yml", fails_with=f"must reach {url}")
    cluster.variables["postgres_repository_key"] = repository.key
    cluster.play_once("site.yml")
    cluster.ask(f"CREATE EXTENSION vector; {_ORDERS}")
    cluster.variables["neon_projects"][0] |= {"pg_version": NEW, "upgrade": True}
    if changes(cluster.play_once(*_PROJECTS, "--check")) != 1:
        raise Failed("a dry run does not report exactly the upgrade")
    expect(cluster, _OLD)


def knows_column_versions(cluster: Cluster, major: int) -> bool:
    """Minor releases that store such a version write tables that earlier minor releases of any major cannot read."""
    return bool(on_host(cluster, "one", f"grep -l pg_attver /usr/lib/postgresql/{major}/bin/postgres || [ $? = 1 ]").strip())


def upgrade_to_an_older_minor(cluster: Cluster) -> None:
    """Debian sid can lag behind Debian 13's security updates. Then no table can be upgraded, by stock Postgres either."""
    say(f"this build of Postgres {NEW} is older than that of {_OLD}, so only a database without tables is upgraded")
    with cluster.serving():
        cluster.play_once(*_PROJECTS, fails_with=f"update Postgres {NEW} first")
    expect(cluster, _OLD)
    cluster.ask("DROP TABLE orders, commits")
    (cluster.home / "commits.log").unlink()
    upgrade(cluster)
    cluster.ask(_ORDERS)


def upgrade(cluster: Cluster) -> None:
    connection = cluster.connection.read_text()
    cluster.play_once(*_PROJECTS)
    if cluster.connection.read_text() != connection:
        raise Failed("the upgrade has changed the connection string")


def update(cluster: Cluster, repository: AptRepository) -> None:
    broken = repository.publish(2, without="plpgsql.so")
    repository.upload(cluster, "one")
    said = cluster.play_once(_UPDATE, "-e", f"postgres_update_to={broken}", fails_with=f"The host was rolled back to {NEW}.")
    if f"No compute starts on this build of Postgres {NEW}" not in said:
        raise Failed("the start probe has not refused the broken build")
    good = repository.publish(3)
    repository.upload(cluster, "one")
    say("a held server whose JIT package the repository has dropped")
    on_host(cluster, "one", f"dpkg --remove postgresql-{NEW}-jit")
    if "has no JIT" not in cluster.play_once("site.yml", "--tags", "postgres"):
        raise Failed("the run has not warned of the missing JIT")
    cluster.play_once(_UPDATE)
    cluster.play_once("site.yml")
    packages = f"libpq5 postgresql-{NEW} postgresql-client-{NEW} postgresql-{NEW}-jit"
    expect_on_host(cluster, "one", f"dpkg-query --show --showformat='${{Version}}\\n' {packages} | sort -u", good)
    expect(cluster, NEW)


def keep_majors(cluster: Cluster) -> None:
    if changes(cluster.play_once("site.yml")):
        raise Failed("a second run has changed something")
    say(f"the project's history still needs Postgres {_OLD}")
    said = cluster.play_once("site.yml", "-e", f"postgres_versions={NEW}", fails_with=f"Postgres {_OLD} is in use by")
    if "in use by shop." not in " ".join(said.split()):
        raise Failed("the refusal does not name the project")


def changes(output: str) -> int:
    return sum(map(int, re.findall(r" changed=(\d+)", output)))


def expect(cluster: Cluster, major: int) -> None:
    if (found := cluster.ask(_STATE)) != [[major, 5050, 3, True, True]]:
        raise Failed(f"expected Postgres {major} with the orders, the extension, the locale and JIT, but found {found}")
