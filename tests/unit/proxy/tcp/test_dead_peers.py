"""Sessions end when the compute's host has vanished; those whose compute only takes nothing go on."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from neon_services.proxy.tcp.dead_peers import LostHosts, Session
from tests.harness.waiting import wait_until

_DROP = "add table inet t; add chain inet t c { type filter hook input priority 0; }; add rule inet t c tcp dport 5432 drop"


def _watched(host: str, ended: list[str]) -> tuple[socket.socket, socket.socket, Session]:
    with socket.create_server((host, 5432)) as listener:
        compute = socket.create_connection((host, 5432))
        accepted, _ = listener.accept()
    return compute, accepted, Session(compute, lambda: False, lambda: ended.append(host))


def _in_a_network_of_its_own() -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    ended: list[str] = []
    busy, busy_peer, busy_session = _watched("127.0.0.2", ended)
    lost, lost_peer, lost_session = _watched("127.0.0.1", ended)
    busy.setblocking(False)
    with pytest.raises(BlockingIOError):  # the compute takes nothing
        while True:
            busy.send(bytes(65536))
    hosts = LostHosts()
    hosts.sessions |= {busy_session, lost_session}
    subprocess.run(["nft", f"{_DROP.replace('tcp', 'ip daddr 127.0.0.1 tcp')}"], check=True)
    lost.sendall(b"select 1")

    def is_lost() -> bool:
        hosts.look(most_repeats=4)
        return bool(ended)

    wait_until(is_lost, "the lost host to be noticed")
    assert ended == ["127.0.0.1"]
    for connection in (busy, busy_peer, lost, lost_peer):
        connection.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make a network in which packets vanish")
def test_a_lost_host_is_noticed() -> None:
    """In a network namespace: nothing of this machine's network changes."""
    subprocess.run(["unshare", "--net", sys.executable, "-m", __name__], cwd=Path(__file__).parents[4], check=True, timeout=60)


if __name__ == "__main__":
    _in_a_network_of_its_own()
