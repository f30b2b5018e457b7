"""A server gets Postgres 15 and 17 from an apt repository, a project is upgraded, and a broken build of 17 is refused."""

import json
import re

from tests.stories import apt_repository
from tests.stories.cluster import Cluster, Failed, say

NAME = "majors"
_PROJECTS = ("site.yml", "--tags", "projects")
_UPDATE = "playbooks/update_postgres.yml"
_STATE = """
    SELECT current_setting('server_version_num')::int / 10000, (SELECT sum(id)::int FROM orders WHERE id <= 100),
           (SELECT count(*) FROM pg_available_extensions WHERE name = 'sample'), 'a' < 'B' COLLATE "en_US.utf8"
"""


def run() -> None:
    with Cluster(NAME, {}) as cluster:
        cluster.make_hosts("one", also="locales")
        write_inventory(cluster)
        repository = apt_repository.AptRepository(cluster, "one")
        deploy(cluster, repository)
        with cluster.serving():
            upgrade(cluster)
            update(cluster, repository)
        keep_majors(cluster)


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
        "postgres_locales": ["en_US.UTF-8"],
        "neon_projects": [{"name": "shop", "pg_version": 15, "branches": [{"name": "rehearsal", "pg_version": 17}]}],
    }


def deploy(cluster: Cluster, repository: apt_repository.AptRepository) -> None:
    cluster.variables |= {
        "postgres_versions": [15, 17],
        "postgres_extensions": ["sample"],
        "postgres_repository_url": apt_repository.URL,
        "postgres_repository_key": repository.serve(),
    }
    repository.publish(15, 1)
    repository.publish(17, 1)
    cluster.play_once("site.yml")
    cluster.ask("CREATE TABLE orders (id serial PRIMARY KEY); INSERT INTO orders SELECT FROM generate_series(1, 100)")


def upgrade(cluster: Cluster) -> None:
    cluster.variables["neon_projects"][0] |= {"pg_version": 17, "upgrade": True}
    if changes(cluster.play_once(*_PROJECTS, "--check")) != 1:
        raise Failed("a dry run does not report exactly the upgrade")
    expect(cluster, 15)
    connection = cluster.connection.read_text()
    cluster.play_once(*_PROJECTS)
    expect(cluster, 17)
    if cluster.connection.read_text() != connection:
        raise Failed("the upgrade has changed the connection string")
    cluster.ask("INSERT INTO orders DEFAULT VALUES RETURNING id")  # a sequence that was reset would violate the key


def update(cluster: Cluster, repository: apt_repository.AptRepository) -> None:
    broken = repository.publish(17, 2, without=("plpgsql.so",))
    said = cluster.play_once(_UPDATE, "-e", f"postgres_update_to={broken}", fails_with="The host was rolled back to 17.")
    if "No compute starts on this build of Postgres 17" not in said:
        raise Failed("the start probe has not refused the broken build")
    good = repository.publish(17, 3)
    cluster.play_once(_UPDATE)
    if good not in cluster.lab("exec", "one", "--", "dpkg-query", "--show", "postgresql-17"):
        raise Failed(f"{good} is not installed")
    expect(cluster, 17)


def keep_majors(cluster: Cluster) -> None:
    if changes(cluster.play_once("site.yml")):
        raise Failed("a second run has changed something")
    say("the project's history still needs Postgres 15")
    said = cluster.play_once("site.yml", "-e", "postgres_versions=17", fails_with="Postgres 15 is in use by")
    if "in use by shop." not in " ".join(said.split()):
        raise Failed("the refusal does not name the project")


def changes(output: str) -> int:
    return sum(map(int, re.findall(r" changed=(\d+)", output)))


def expect(cluster: Cluster, major: int) -> None:
    if (found := cluster.ask(_STATE)) != [[major, 5050, 1, True]]:
        raise Failed(f"expected Postgres {major} with the orders, the extension and the locale, but found {found}")
