"""Finds the interface on which a host would hold the proxies' floating address, and any obstacle. It does no I/O."""

import ipaddress
from collections.abc import Mapping
from typing import Any

Fault = tuple[str, str]


def place(address: str, links: list[dict[str, Any]], peers: Mapping[str, list[str]]) -> tuple[dict[str, Any], list[Fault]]:
    """Return the interface, the host's address on it and those of the other proxies, or else the faults.

    ``links``: what ``ip -json address`` prints. ``peers``: the IP addresses of each other proxy's name.
    """
    floating = ipaddress.IPv4Address(address)
    own = [
        (link["ifname"], ipaddress.IPv4Interface(f"{entry['local']}/{entry['prefixlen']}"))
        for link in links
        for entry in link.get("addr_info", ())
        if link["link_type"] == "ether" and entry["family"] == "inet"
        if (entry["local"], entry["prefixlen"]) != (address, 32)  # the floating address itself
    ]
    variable, unused = f"proxy_floating_address is {address}", "choose an unused address in the proxies' subnet"
    if any(one.ip == floating for _, one in own) or any(address in found for found in peers.values()):
        return {}, [(f"{variable}, which is a proxy's own address", unused)]
    fitting = [(name, one) for name, one in own if floating in one.network]
    if not fitting:
        subnets = ", ".join(sorted({str(one.network) for _, one in own})) or "none"
        return {}, [(f"{variable}, which is in none of its Ethernet subnets ({subnets})", unused)]
    interface, source = fitting[0]
    subnet = source.network
    if floating in (subnet.network_address, subnet.broadcast_address):
        return {}, [(f"{variable}, which no host of {subnet} can have", unused)]
    there = {name: [one for one in found if ipaddress.ip_address(one) in subnet] for name, found in peers.items()}
    if outside := [name for name, found in there.items() if not found]:
        fault = f"{variable}, but the proxy {', '.join(outside)} has no address in {subnet}"
        return {}, [(fault, "set neon_address of each proxy to its address in that subnet, or use a load balancer")]
    others = sorted(found[0] for found in there.values())
    return {"interface": interface, "source": str(source.ip), "peers": others}, []
