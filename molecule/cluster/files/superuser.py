"""What the superuser of each Postgres on this host can do to the others, and to the host. Prints what must not work, and did.

Root runs it, to tell each superuser exactly where to look. The attempts themselves are programs that Postgres starts.
"""

import itertools
import json
import os
import shlex
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

ADDRESS = sys.argv[1]  # where the services of this host listen
MIRROR = socket.create_server(("127.0.0.1", 7777))  # tells each client from which port it seems to come
LINGER = "from socket import *; s, o = socket(), (SOL_SOCKET, SO_LINGER); s.setsockopt(*o, b'1' * 8); assert s.getsockopt(*o)"


class Postgres:
    def __init__(self, pid_file: Path) -> None:
        self.pid, self.data, _, self.port, self.sockets = pid_file.read_text().split("\n")[:5]
        self.uid = str(pid_file.stat().st_uid)

    def can(self, command: str) -> bool:
        """Whether this works for its superuser."""
        psql = ["psql", "-XAtq", "-h", self.sockets, "-p", self.port, "-U", "cloud_admin", "postgres"]
        program = f"({command}) >/dev/null 2>&1; echo $?"
        sql = f"CREATE TEMP TABLE ended (code int); COPY ended FROM PROGRAM $p${program}$p$; TABLE ended"
        enter = ["nsenter", "--target", self.pid, "--mount", "--setuid", self.uid]
        return int(subprocess.check_output([*enter, *psql, "-c", sql])) == 0


def python(code: str) -> str:
    return f"python3 -c {shlex.quote(code)}"


def answers_at(port: str, backlog: int = 9) -> str:
    """The port is taken at the host's address, but the firewall judges all addresses alike. Without backlog: by SYN cookie."""
    listen = f"from socket import *; s = create_server(('127.0.0.2', {port}), backlog={backlog})"
    return python(f"{listen}; s.settimeout(1); s.accept()")


def connects_from(port: str) -> str:
    """Whoever can, gets a connection with a client of that port, as if it had listened."""
    connect = f"from socket import *; s = create_connection({MIRROR.getsockname()}, 1, ('127.0.0.3', {port}))"
    return python(f"{connect}; assert s.recv(9) == b'{port}'")


def tell_ports() -> None:
    while True:
        client, (_, port) = MIRROR.accept()
        with client:
            client.send(b"%d" % port)


def knock(ports: list[str]) -> None:
    """Be the client of whoever listens there."""
    for port in itertools.cycle(ports):
        with socket.socket() as client:
            client.settimeout(0.02)
            client.connect_ex(("127.0.0.2", int(port)))
        time.sleep(0.005)


def against(victim: Postgres) -> dict[str, str]:
    """All of this works for the victim itself, which shows that the attempts are sound."""
    attempts = {
        "read the token": f"cat {victim.data}.token",
        "read pages and WAL": f"ls {victim.data}/base.neon || ls {victim.data}/pg_wal.neon",
        "read through /proc": f"cat /proc/{victim.pid}/cwd/PG_VERSION",
        "see processes": f"cat /proc/{victim.pid}/cmdline",
        "send signals": f"kill -0 {victim.pid}",
        "log in": f"psql -w -h {victim.sockets} -p {victim.port} -U cloud_admin postgres -c ''",
        "find shared memory": f"ls -d {os.readlink(victim.data + '/pg_dynshmem')}",
        "read exports": f"cat /tmp/export-{victim.port} || cat /var/tmp/export-{victim.port}",
    }
    return attempts | ({"answer at the port": answers_at(victim.port)} if "neon-endpoints" in victim.data else {})


def against_the_host(endpoint: Postgres) -> dict[str, str]:
    agent = subprocess.check_output(["systemctl", "show", "--value", "-p", "MainPID", "compute_agent"], text=True).strip()
    order = (
        f"import http.client as h; c = h.HTTPConnection('{ADDRESS}', 3080, source_address=('127.0.0.1', 0));"
        "c.request('POST', '/check_writability'); assert c.getresponse().status != 403"
    )
    return {
        "have capabilities": "grep -E '^Cap(Inh|Prm|Eff|Amb):.*[1-9a-f]' /proc/self/status",
        "be in a group of others": "id -Gn | grep -E 'postgres|ssl-cert|root'",
        "send signals to the agent": f"kill -0 {agent}",
        "answer for the agent": answers_at("3079"),
        "answer for a service that is not ours": answers_at("8080", backlog=0),
        "connect from the agent's port": connects_from("3079"),
        "connect from an endpoint's port": connects_from(endpoint.port),
        "reach an endpoint without a proxy": f"pg_isready -t 1 -h {ADDRESS} -p {endpoint.port} -U x",
        "read specifications": "cat /etc/neon/compute-*.json /var/lib/neon-endpoints/*.json | grep storage_auth_token",
        "leave files for others": "touch /run/lock/left || touch /dev/mqueue/left",
        "leave the control group": "find /sys/fs/cgroup -name cgroup.procs -writable | grep .",
        "give orders to the compute of the inventory": python(order),
    }


def main() -> None:
    servers = [Postgres(path) for path in Path("/var/lib").glob("neon-*/*/pgdata/postmaster.pid")]
    endpoints = [server for server in servers if "neon-endpoints" in server.data]
    threading.Thread(target=tell_ports, daemon=True).start()
    threading.Thread(target=knock, args=(["3079", "8080", *(endpoint.port for endpoint in endpoints)],), daemon=True).start()
    assert servers[0].can(connects_from("40000"))
    faults = [f"{endpoint.data} can make sockets linger" for endpoint in endpoints if endpoint.can(python(LINGER))]
    many = "test $(prlimit --nproc --noheadings --output HARD) -gt $(($(cat /proc/sys/kernel/threads-max) / 8))"
    faults += [f"{endpoint.data} can have too many processes" for endpoint in endpoints if endpoint.can(many)]
    for server in servers:
        assert server.can(f"umask 022; touch /tmp/export-{server.port} /var/tmp/export-{server.port}")
        faults += [f"{server.data} can {what}" for what, command in against_the_host(endpoints[0]).items() if server.can(command)]
    for server, victim in itertools.product(servers, repeat=2):
        for what, command in against(victim).items():
            if (works := server.can(command)) != (server is victim):
                faults.append(f"{server.data} {'can' if works else 'cannot'} {what} of {victim.data}")
    print(json.dumps({"servers": len(servers), "faults": faults}, indent=1))


if __name__ == "__main__":
    main()
