#!/usr/bin/python
"""Find peers to which the mesh loses packets of full size."""

from __future__ import annotations

import os
import socket
import struct
import time
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = r"""
module: neon_mesh_ping
short_description: Find peers to which the mesh loses packets of full size
description:
  - Fails for peers that answer a small ping and none of the size of the mesh's MTU. Changes nothing.
  - A peer that answers neither is down, which other checks report, unless it is among O(running).
options:
  peers:
    description: Addresses in the mesh.
    type: list
    elements: str
    required: true
  running:
    description: The peers that are known to run, each with its C(address) in the mesh and its C(endpoint) outside it.
    type: list
    elements: dict
    default: []
"""

EXAMPLES = r"""
- name: Send packets of full size through the mesh
  neon_services.cluster.neon_mesh_ping:
    peers: [10.213.0.2, 10.213.0.3]
"""

RETURN = r"""
mtu:
  description: The size of the large packets, in bytes.
  type: int
  returned: success
"""

ARGUMENTS = {
    "peers": {"type": "list", "elements": "str", "required": True},
    "running": {"type": "list", "elements": "dict", "default": []},
}
_IP_HEADER, _ICMP_HEADER, _SMALL = 20, 8, 84
_ECHO_REPLY, _ECHO_REQUEST = 0, 8
_TRIES, _WAIT_S = 5, 1.0
_FIRST_TRIES = 20  # WireGuard repeats a lost handshake only every five seconds


def echo_request(payload: bytes) -> bytes:
    """Return an ICMP message with its checksum."""
    words = payload + bytes(len(payload) % 2)
    total = (_ECHO_REQUEST << 8) + sum(struct.unpack(f"!{len(words) // 2}H", words))
    return struct.pack("!BBHHH", _ECHO_REQUEST, 0, ~(total % 0xFFFF) & 0xFFFF, 0, 0) + payload


def silent(peers: list[str], size: int, tries: int = _TRIES) -> list[str]:
    """Return the peers that do not return an IP packet of this size."""
    payload, waiting = os.urandom(size - _IP_HEADER - _ICMP_HEADER), set(peers)
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as raw:
        for _ in range(tries):
            for peer in waiting:
                raw.sendto(echo_request(payload), (peer, 0))
            deadline = time.monotonic() + _WAIT_S
            while waiting and (left_s := deadline - time.monotonic()) > 0:
                raw.settimeout(left_s)
                try:
                    packet, (sender, _) = raw.recvfrom(65535)
                except TimeoutError:
                    break
                if packet[_IP_HEADER] == _ECHO_REPLY and packet.endswith(payload):
                    waiting.discard(sender)
    return sorted(waiting)


def way_to(endpoint: str) -> str:
    """Return the words for the packets from this host to a peer's ``HOST:PORT``."""
    host, _, port = endpoint.rpartition(":")
    family, kind, _, _, address = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as route:
        route.connect(address)  # this only asks the routing table
        return f"from {route.getsockname()[0]} to UDP port {port} of {address[0]}"


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    try:
        mtu = int(Path("/sys/class/net/neon/mtu").read_text())
        endpoints = {peer["address"]: peer["endpoint"] for peer in module.params["running"]}
        if blocked := silent(list(endpoints), _SMALL, _FIRST_TRIES):
            module.fail_json(
                msg=f"the mesh carries no packets {', or '.join(way_to(endpoints[peer]) for peer in blocked)}, or none back: "
                "open that port in your provider's firewall and in any other firewall of the hosts. If that source is not "
                "this host's address in the inventory, set its neon_address to it"
            )
        suspects = silent(module.params["peers"], mtu)
        lossy = sorted(set(suspects) - set(silent(suspects, _SMALL)))
    except OSError as error:
        module.fail_json(msg=f"the mesh cannot be used: {error}. Run site.yml")
    if lossy:
        module.fail_json(
            msg=f"packets of {mtu} bytes are lost on the way to {', '.join(lossy)}: lower mesh_mtu and run site.yml"
        )
    module.exit_json(changed=False, mtu=mtu)


if __name__ == "__main__":
    main()
