"""A step of the story sessions: another build of Postgres comes by hand, and then by the playbook, which rolls back once.

This machine's apt must offer two builds of Debian 12's Postgres, as between a security update and the next point release.
"""

import subprocess

from tests.harness.manual import documented
from tests.stories.cluster import Cluster, Failed
from tests.stories.layouts import ONE_PROXY
from tests.stories.pgbench import no_errors

_HOSTS = list(ONE_PROXY["computes"])
_PACKAGES = "/var/cache/neon/postgres"


def two_builds() -> list[str]:
    """The newer one first."""
    listed = subprocess.check_output(["apt-cache", "madison", "postgresql-15"], text=True)
    builds = list(dict.fromkeys(line.split()[2] for line in listed.splitlines()))
    if len(builds) < 2:
        raise Failed(f"apt offers only {builds} of postgresql-15: add a source with an older build")
    return builds[:2]


def change_build(cluster: Cluster) -> None:
    new, old = two_builds()
    with no_errors(cluster, f"an operator installs {old} by hand"):
        install(cluster, old)
        cluster.play_once("site.yml")
        cluster.play("playbooks/update_postgres.yml", "-e", f"postgres_update_to={old}")  # endpoints start anew
        expect(cluster, old)
    if f"{old} would become {new}" not in cluster.play_once("playbooks/update_postgres.yml", "--check"):
        raise Failed("a dry run does not name the builds")

    library = f"/opt/neon/release-*/postgres/pg15-{new}/neon.so"
    with no_errors(cluster, f"no endpoint starts on {new}"):
        on_hosts(cluster, f"for library in {library}; do mount --bind /dev/null $library; done")
        update = documented("ansible-playbook neon_services.cluster.update_postgres")
        cluster.operate(update, fails_with=f"The host was rolled back to {old},")
        expect(cluster, old)
    on_hosts(cluster, f"dpkg-query --show postgresql-15 | grep -qF {old}")
    on_hosts(cluster, f"umount {library}")

    with no_errors(cluster, f"an update to {new} is killed while dpkg works, and repeated"):
        cluster.play_once("playbooks/update_postgres.yml", kill_at="Install this build", line=2, late_s=2)
        cluster.operate(documented("ansible-playbook neon_services.cluster.update_postgres"))
        expect(cluster, new)


def on_hosts(cluster: Cluster, script: str) -> None:
    for host in _HOSTS:
        cluster.lab("exec", host, "--", "sh", "-ec", script)


def offer(cluster: Cluster, build: str) -> None:
    """The lab's apt has one build only: the packages go where the playbooks keep what apt has given them."""
    packages = [f"{name}={build}" for name in ("postgresql-15", "postgresql-server-dev-15")]
    subprocess.run(["apt-get", "-qq", "download", *packages], cwd=cluster.home, check=True)
    for host in _HOSTS:
        for package in cluster.home.glob("*.deb"):
            with package.open("rb") as content:
                cluster.lab("exec", host, "--", "sh", "-c", f"cat > {_PACKAGES}/{package.name}", stdin=content)


def install(cluster: Cluster, build: str) -> None:
    offer(cluster, build)
    on_hosts(cluster, f"DEBIAN_FRONTEND=noninteractive dpkg --install {_PACKAGES}/postgresql-15_{build}_*.deb 2>&1")


def expect(cluster: Cluster, build: str) -> None:
    ((version,),) = cluster.ask("SHOW server_version")
    if build not in version:
        raise Failed(f"clients have Postgres {version}, not {build}")
