#!/usr/bin/python
"""Join a machine to the WireGuard network of the cluster."""

from __future__ import annotations

import ipaddress
import re
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_files import write
from ..module_utils.neon_turns import wait_for_turn

DOCUMENTATION = r"""
module: neon_mesh
short_description: Join a machine to the WireGuard network of the cluster
description:
  - The machine generates its own private key, which never leaves it.
  - Peers are added and removed without a restart. Only a change of this machine's address or port restarts the network.
  - A peer's DNS name is resolved in the background, again and again, so that an unknown name keeps no other peer out.
  - A peer whose key is not given keeps the one that it has here.
options:
  address:
    description: The machine's address in the mesh, with the length of the network's prefix.
    type: str
    required: true
  port:
    description: UDP port on which WireGuard listens.
    type: int
    required: true
  mtu:
    description: The largest packet in the mesh, in bytes. It changes without a restart.
    type: int
    default: 1320
  peers:
    description: The other machines, each with C(name), C(address), C(endpoint) and, if it is known, C(public_key).
    type: list
    elements: dict
    required: true
"""

EXAMPLES = r"""
- name: Join the mesh
  neon_services.cluster.neon_mesh:
    address: 10.213.0.1/16
    port: 51820
    peers: [{name: db-2, address: 10.213.0.2, endpoint: "192.0.2.12:51820"}]
"""

RETURN = r"""
public_key:
  description: This machine's public key; null in check mode on a host without WireGuard.
  type: str
  returned: success
peer_keys:
  description: The peers' public keys, by address.
  type: dict
  returned: success
"""

ARGUMENTS = {
    "address": {"type": "str", "required": True},
    "port": {"type": "int", "required": True},
    "mtu": {"type": "int", "default": 1320},
    "peers": {"type": "list", "elements": "dict", "required": True},
}
CONFIG = Path("/etc/wireguard/neon.conf")
MTU = Path("/sys/class/net/neon/mtu")
UNIT = Path("/etc/systemd/system/neon-mesh.service")
NAMES_UNIT = Path("/etc/systemd/system/neon-mesh-names.service")
NAMES_SCRIPT = Path("/etc/wireguard/neon-names.sh")
PUBLIC_KEY = re.compile(r"[A-Za-z0-9+/]{43}=")

# Not wg-quick@neon.service: that waits for network-online.target as the services do, which would start without their address.
SERVICE = """\
# Managed by Ansible
[Unit]
Description=WireGuard network between the hosts of the cluster
After=network.target
Before=network-online.target
StartLimitIntervalSec=0

[Service]
Type=oneshot
RemainAfterExit=yes
Restart=on-failure
RestartSec=5
ExecStart=/usr/bin/wg-quick up neon
ExecReload=/bin/bash -c 'exec /usr/bin/wg syncconf neon <(exec /usr/bin/wg-quick strip neon)'
ExecStop=-/usr/bin/wg-quick down neon

[Install]
WantedBy=multi-user.target
"""

NAMES_SERVICE = f"""\
# Managed by Ansible
[Unit]
Description=DNS names of the peers in the WireGuard network
After=neon-mesh.service
PartOf=neon-mesh.service
StartLimitIntervalSec=0

[Service]
ExecStart=/bin/sh {NAMES_SCRIPT} {CONFIG}
Restart=always
RestartSec=1

[Install]
WantedBy=neon-mesh.service
"""
# Each peer has a loop of its own, so that a name server which does not answer for one delays no other.
NAMES = """\
# Managed by Ansible
export WG_ENDPOINT_RESOLUTION_RETRIES=0
follow() {
    while :; do
        shaken=$(wg show neon latest-handshakes | awk -v key="$1" '$1 == key { print $2 }')
        # A peer that talks to us renews its handshake every two minutes, and WireGuard knows its address.
        if [ $(($(date +%s) - ${shaken:-0})) -lt 135 ] || wg set neon peer "$1" endpoint "$2"; then sleep 30; else sleep 3; fi
    done
}
awk '$1 == "PublicKey" { key = $3 } $1 $2 == "#Endpoint" { print key, $4 }' "$1" | {
    while read -r key name; do follow "$key" "$name" & done
    wait
}
"""

INTERFACE = """\
# Managed by Ansible
[Interface]
PrivateKey = {private_key}
ListenPort = {port}
Address = {address}
"""
PEER = """
[Peer]
# {name}
PublicKey = {public_key}
AllowedIPs = {address}/32
"""


def rules(address: str) -> dict[str, str]:
    """Return the routing rules, each selector with its action.

    Packets from or for an address of the mesh go into the mesh or nowhere.

    Linux takes packets for any of its addresses from every interface: a neighbour outside must get no answer. While the mesh
    is down, tokens must not leave by the default route: so the rules stay until the host is uninstalled. No firewall is needed.
    systemd-networkd deletes all rules that it has not made, but for those of the protocol "kernel".
    """
    own = ipaddress.IPv4Interface(address)
    return {
        f"priority 5140 protocol kernel to {own.network}": f"lookup main suppress_prefixlength {own.network.prefixlen - 1}",
        f"priority 5141 protocol kernel to {own.network}": "unreachable",
        f"priority 5141 protocol kernel from {own.ip}": "unreachable",
    }


def keys(config: str) -> dict[str, str]:
    """Return the keys of the peers by address."""
    return {address: key for key, address in re.findall(r"^PublicKey = (\S+)\nAllowedIPs = (\S+)/32$", config, re.MULTILINE)}


def render(private_key: str, address: str, port: int, peers: Sequence[Mapping[str, Any]], known: Mapping[str, str]) -> str:
    """Return the WireGuard configuration.

    Raises ValueError. ``known`` has the keys of peers that report none, and a peer without either is left out.

    A key is what a peer's machine has answered. This file has commands for root, so nothing but a key may come from there.
    """
    text = INTERFACE.format(private_key=private_key, address=address, port=port)
    for selector, action in rules(address).items():
        text += f'PreUp = [ -n "$(ip rule show {selector})" ] || ip rule add {selector} {action}\n'
    owners: dict[str, str] = {}
    for peer in peers:
        public_key = peer.get("public_key") or known.get(peer["address"])
        if public_key:
            if not PUBLIC_KEY.fullmatch(public_key):
                raise ValueError(f"{peer['name']} reports an invalid public key: {public_key!r}")
            if public_key in owners:  # WireGuard would send what is for one of them to the other
                raise ValueError(
                    f"{owners[public_key]} and {peer['name']} have the same key: delete {CONFIG} on the cloned host"
                )
            owners[public_key] = peer["name"]
            # wg refuses the whole file for one name that it cannot resolve, so a name is a comment, which NAMES reads
            is_address = re.fullmatch(r"([\d.]+|\[.*\]):\d+", peer["endpoint"])
            text += PEER.format(**{**peer, "public_key": public_key})
            text += f"{'' if is_address else '# '}Endpoint = {peer['endpoint']}\n"
    return text


def with_mtu(config: str, mtu: int | None) -> str:
    """Return the configuration with this MTU, or without any."""
    return re.sub(r"(?m)^(Address = .*\n)(MTU = .*\n)?", rf"\1MTU = {mtu}\n" if mtu else r"\1", config)


def run(*argv: str, stdin: str | None = None) -> str:
    """Run a program and return its output. Raises CalledProcessError with the output."""
    return subprocess.run(argv, check=True, text=True, input=stdin, capture_output=True).stdout.strip()


def runs(address: str) -> bool:
    """Return whether the network is there, with its rules; without the kernel's module its process may have died."""
    active = subprocess.run(["systemctl", "is-active", "--quiet", UNIT.name], check=False).returncode == 0
    closed = all(run("ip", "rule", "show", *selector.split()) for selector in rules(address))
    return active and closed and Path("/sys/class/net/neon").exists()


def carry_out(before: str, after: str, address: str) -> None:
    """Apply the new configuration to the network. After an interrupted run, the next one repeats every step."""
    interfaces = {with_mtu(config, None).partition("[Peer]")[0].strip() for config in (before, after)}
    if len(interfaces) > 1 and UNIT.exists():
        run("systemctl", "stop", UNIT.name)  # with the old file, which knows what there is to take back
    write(CONFIG, after, mode=0o600)
    if not UNIT.exists() or UNIT.read_text() != SERVICE:
        write(UNIT, SERVICE)
        run("systemctl", "daemon-reload")
    run("systemctl", "enable", "--quiet", UNIT.name)
    run("systemctl", "reload" if runs(address) else "restart", UNIT.name)
    follow_names(after)


def follow_names(config: str) -> None:
    """Run the service that resolves the configuration's host names, or remove it if there are none."""
    if "\n# Endpoint = " in config:
        write(NAMES_SCRIPT, NAMES)
        if not NAMES_UNIT.exists() or NAMES_UNIT.read_text() != NAMES_SERVICE:
            write(NAMES_UNIT, NAMES_SERVICE)
            run("systemctl", "daemon-reload")
        run("systemctl", "enable", "--quiet", NAMES_UNIT.name)
        run("systemctl", "restart", NAMES_UNIT.name)
    elif NAMES_UNIT.exists():
        run("systemctl", "disable", "--now", "--quiet", NAMES_UNIT.name)
        NAMES_SCRIPT.unlink(missing_ok=True)
        NAMES_UNIT.unlink()
        run("systemctl", "daemon-reload")


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    p = module.params
    if module.check_mode and not Path("/usr/bin/wg").exists():
        module.exit_json(changed=True, public_key=None, peer_keys={})
    try:
        if not module.check_mode:
            wait_for_turn("mesh")
        before = CONFIG.read_text() if CONFIG.exists() else ""
        found = re.search(r"^PrivateKey = (\S+)$", before, re.MULTILINE)
        private_key = found[1] if found else run("wg", "genkey")
        after = with_mtu(render(private_key, p["address"], p["port"], p["peers"], keys(before)), p["mtu"])
        changed = before != after or not runs(p["address"]) or int(MTU.read_text()) != p["mtu"]
        if not module.check_mode:
            carry_out(before, after, p["address"])
            run("ip", "link", "set", "neon", "mtu", str(p["mtu"]))
        public_key = run("wg", "pubkey", stdin=private_key)
    except subprocess.CalledProcessError as error:
        module.fail_json(msg=f"{' '.join(error.cmd)}: {error.stderr or error.stdout}")
    except (OSError, ValueError) as error:
        module.fail_json(msg=str(error))
    module.exit_json(changed=changed, public_key=public_key, peer_keys=keys(after))


if __name__ == "__main__":
    main()
