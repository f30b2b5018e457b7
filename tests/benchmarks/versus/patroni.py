"""The peer: Debian's Patroni, etcd, HAProxy and pgBackRest on each of three servers, as a competent operator tunes them."""

import json
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime

from tests.benchmarks.versus.clients import Login
from tests.benchmarks.versus.site import SERVER, STORE, Site
from tests.harness.waiting import wait_until
from tests.oracles.suites.other_release import RELEASES
from tests.stories.layouts import SERVERS
from tests.stories.three_servers import create_backup_bucket

_PACKAGES = "patroni etcd-server python3-etcd haproxy pgbackrest ssl-cert"
_DATA, _CONFIG, _PORT = "/var/lib/postgresql/data", "/etc/patroni/config.yml", 5433
_CERTIFICATE, _KEY = "/etc/ssl/certs/ssl-cert-snakeoil.pem", "/etc/ssl/private/ssl-cert-snakeoil.key"
_PASSWORD = "not-a-secret"
_CAUGHT_UP = ("Quorum Standby", "streaming", 0)
_INSTALL = """
    mkdir -p /etc/postgresql-common; echo 'create_main_cluster = false' > /etc/postgresql-common/createcluster.conf
    printf '#!/bin/sh\\nexit 101\\n' > /usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d
    export DEBIAN_FRONTEND=noninteractive
    said=$({ apt-get update && apt-get install -y --no-install-recommends "$@"; } 2>&1) || { echo "$said" >&2; exit 1; }
"""
_HAPROXY = """
defaults
    mode tcp
    timeout connect 4s
    timeout client 30m
    timeout server 30m
    timeout check 5s
"""
#: Patroni's defaults with the checks of its sample for HAProxy, and the shortest times that Patroni accepts.
_PATIENT = ({"ttl": 30, "loop_wait": 10, "retry_timeout": 10}, "inter 3s fall 3 rise 2")
_FASTEST = ({"ttl": 20, "loop_wait": 2, "retry_timeout": 3}, "inter 500ms fall 2 rise 1")


class Patroni(Site):
    def __init__(self, checkpoint_s: int) -> None:
        super().__init__("patroni", {}, _PACKAGES.replace(" ", ","))
        self._major, memory_mb = RELEASES[self.suite][0], SERVER.memory_bytes >> 20
        self._parameters = {
            "shared_buffers": f"{memory_mb // 4}MB",
            "effective_cache_size": f"{memory_mb * 3 // 4}MB",
            "max_wal_size": "16GB",
            "checkpoint_timeout": checkpoint_s,
            "wal_compression": "lz4",
            "random_page_cost": 1.1,
            "shared_preload_libraries": "pg_stat_statements",
            "ssl": "on",
            "ssl_cert_file": _CERTIFICATE,
            "ssl_key_file": _KEY,
            "archive_mode": "on",
            "archive_command": "pgbackrest --stanza=main archive-push %p",
        }

    def deploy(self) -> None:
        self._addresses = {host: self.address(host) for host in self.hosts}
        self.play_once("molecule/object_store/converge.yml")
        self.shell(STORE, _INSTALL, "haproxy", "ssl-cert")
        # pgBackRest speaks S3 only over TLS.
        self.shell(STORE, f"cat {_CERTIFICATE} {_KEY} > /etc/haproxy/s3.pem")
        self._start_haproxy(STORE, "listen s3\n bind :443 ssl crt /etc/haproxy/s3.pem\n server s3 127.0.0.1:8333\n")
        create_backup_bucket(self)
        for server in SERVERS:
            self.shell(server, _INSTALL, f"postgresql-{self._major}", *_PACKAGES.split())
            self.write(server, "/etc/default/etcd", self._etcd(server))
            self.write(server, "/etc/pgbackrest.conf", self._pgbackrest())
            self.write(server, _CONFIG, json.dumps(self._patroni(server)))
            self.shell(server, "systemctl enable --quiet --now --no-block etcd patroni")
        self._route(_PATIENT[1])
        leader = self.primary()
        self._as_postgres(leader, "pgbackrest --stanza=main stanza-create")
        self._as_postgres(
            leader, f"psql -qp {_PORT} -c \"CREATE USER app PASSWORD '{_PASSWORD}'\"; createdb -p {_PORT} -O app app"
        )

    def _etcd(self, server: str) -> str:
        peers = {name: f"http://{self._addresses[name]}:2380" for name in SERVERS}
        return f"""
ETCD_NAME={server}
ETCD_LISTEN_PEER_URLS={peers[server]}
ETCD_INITIAL_ADVERTISE_PEER_URLS={peers[server]}
ETCD_INITIAL_CLUSTER={",".join(f"{name}={url}" for name, url in peers.items())}
ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379
ETCD_ADVERTISE_CLIENT_URLS=http://{self._addresses[server]}:2379
"""

    def _pgbackrest(self) -> str:
        return f"""
[global]
repo1-type=s3
repo1-path=/backups
repo1-s3-bucket=copies
repo1-s3-endpoint={self._addresses[STORE]}
repo1-s3-region=us-east-1
repo1-s3-uri-style=path
repo1-s3-key={self.variables["remote_storage_access_key"]}
repo1-s3-key-secret={self.variables["remote_storage_secret_key"]}
repo1-storage-verify-tls=n
repo1-bundle=y
repo1-retention-full=2
compress-type=zst
compress-level=1
archive-async=y
process-max=2
start-fast=y
[main]
pg1-path={_DATA}
pg1-port={_PORT}
"""

    def _patroni(self, server: str) -> dict:
        address = self._addresses[server]
        settings = {
            "use_pg_rewind": True,
            "parameters": self._parameters,
            "pg_hba": ["local all all peer", "host replication all all scram-sha-256", "hostssl all all all scram-sha-256"],
            "recovery_conf": {"restore_command": "pgbackrest --stanza=main archive-get %f %p"},
        }
        return {
            "scope": "main",
            "name": server,
            "restapi": {"listen": "0.0.0.0:8008", "connect_address": f"{address}:8008"},
            "etcd3": {"hosts": [f"{self._addresses[name]}:2379" for name in SERVERS]},
            "bootstrap": {
                "dcs": _PATIENT[0] | {"synchronous_mode": "quorum", "synchronous_mode_strict": True, "postgresql": settings},
                "initdb": [{"encoding": "UTF8"}, {"locale": "C.UTF-8"}, "data-checksums"],
            },
            "postgresql": {
                "listen": f"0.0.0.0:{_PORT}",
                "connect_address": f"{address}:{_PORT}",
                "data_dir": _DATA,
                "bin_dir": f"/usr/lib/postgresql/{self._major}/bin",
                "authentication": {
                    "superuser": {"username": "postgres", "password": _PASSWORD},
                    "replication": {"username": "replicator", "password": _PASSWORD, "sslmode": "disable"},
                },
                "basebackup": {"checkpoint": "fast"},
            },
            "watchdog": {"mode": "off"},
        }

    def _start_haproxy(self, host: str, section: str) -> None:
        self.write(host, "/etc/haproxy/haproxy.cfg", _HAPROXY + section)
        self.shell(host, "systemctl enable --quiet haproxy; systemctl restart haproxy")

    def _route(self, checks: str) -> None:
        section = "listen primary\n bind :5432\n option httpchk GET /primary\n"
        section += f" default-server {checks} on-marked-down shutdown-sessions check port 8008\n"
        section += "".join(f" server {name} {self._addresses[name]}:{_PORT}\n" for name in SERVERS)
        for server in SERVERS:
            self._start_haproxy(server, section)

    def _as_postgres(self, host: str, script: str) -> str:
        return self.shell(host, 'cd /; runuser -u postgres -- sh -ec "$1"', script)

    def _patronictl(self, arguments: str) -> str:
        return self._as_postgres(SERVERS[0], f"patronictl -c {_CONFIG} {arguments}")

    def primary(self) -> str:
        """Wait until both standbys stream without lag, and return the leader."""

        def leader() -> str | None:
            members = json.loads(self._patronictl("list --format json 2>/dev/null || echo []"))
            standbys = [one for one in members if (one["Role"], one["State"], one.get("Lag in MB")) == _CAUGHT_UP]
            return next((one["Member"] for one in members if one["Role"] == "Leader" and len(standbys) == 2), None)

        return wait_until(leader, "a leader with two standbys", 900, interval=1)

    def login(self) -> Login:
        """Return the way through HAProxy on another server than the primary's."""
        leader = self.primary()
        door, self._spare = (server for server in SERVERS if server != leader)
        login = Login(self._addresses[door], "app", _PASSWORD, "app")
        login.wait_for("SELECT")
        return login

    def settle(self) -> None:
        """Write out a load, so that the run after it does not pay for that."""
        leader = self.primary()
        for server in (leader, *(other for other in SERVERS if other != leader)):
            self._as_postgres(server, f"psql -qp {_PORT} -c CHECKPOINT")
        self._as_postgres(leader, "pgbackrest --stanza=main --archive-timeout=900 check")

    def back_up(self) -> None:
        self._as_postgres(self.primary(), "pgbackrest --stanza=main --archive-timeout=900 --type=full backup")

    def hurry(self) -> None:
        self._patronictl("edit-config --force --quiet " + " ".join(f"-s {name}={value}" for name, value in _FASTEST[0].items()))
        self._route(_FASTEST[1])

    # The three ways to a copy use the disk of the standby whose HAProxy the clients do not use.

    @contextmanager
    def room_for_a_copy(self):
        stop = f"systemctl stop patroni; [ ! -e {_DATA}/postmaster.pid ] || runuser -u postgres -- {self._pg_ctl} -s -mi stop"
        self.shell(self._spare, f"cd /; {stop}; rm -rf {_DATA}; sync")
        yield

    @property
    def _pg_ctl(self) -> str:
        return f"/usr/lib/postgresql/{self._major}/bin/pg_ctl -D {_DATA}"

    def _on_spare(self, login: Login) -> Login:
        return replace(login, address=self._addresses[self._spare], port=_PORT)

    def _restored(self, login: Login, target: str) -> Login:
        self._as_postgres(self._spare, f"pgbackrest --stanza=main {target} --target-action=promote --archive-mode=off restore")
        self._as_postgres(self._spare, f"{self._pg_ctl} -s -l /tmp/restored.log -o '-c hot_standby=off' -W start")
        return self._on_spare(login)

    def developers_copy(self, login: Login) -> Login:
        """The cheapest way is the last backup without later WAL, although that copy is not current."""
        return self._restored(login, "--type=immediate")

    def restore(self, login: Login, moment: datetime) -> Login:
        return self._restored(login, f"--type=time --target='{moment.isoformat(' ')}'")

    def new_replica(self, login: Login) -> Login:
        self.shell(self._spare, "systemctl start patroni")
        return self._on_spare(login)
