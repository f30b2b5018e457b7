"""What the values of inventory variables look like. Only what no deployment could use is refused."""

import ipaddress
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any


def is_host(name: str) -> bool:
    """Return whether the text is a DNS name, an alias of ssh, or an IP address."""
    if re.fullmatch(r"[\d.]+|.*:.*", name):
        return _parses(ipaddress.ip_address, name)
    return re.fullmatch(r"[\w.-]+", name) is not None


def is_ipv4(value: Any) -> bool:
    return _parses(ipaddress.IPv4Address, str(value))


def is_network(value: Any) -> bool:
    return _parses(lambda text: ipaddress.ip_network(text, strict=False), str(value))


def entries(value: Any) -> list[str]:
    """Return the entries of a list, which may also be written as text with commas."""
    return [str(entry).strip() for entry in (value if isinstance(value, list) else str(value).split(",")) if str(entry).strip()]


def _parses(parse: Callable[[str], object], text: str) -> bool:
    try:
        parse(text)
    except ValueError:
        return False
    return True


def _are_networks(value: Any) -> bool:
    """Return whether the entries are valid. nftables also takes ranges and DNS names, so only what looks like a network is
    validated.
    """
    entries = value.split(",") if isinstance(value, str) else value
    return isinstance(entries, list) and all(
        _parses(lambda text: ipaddress.ip_network(text, strict=False), str(entry).strip())
        for entry in entries
        if re.fullmatch(r"[\d.]+|[^-]*/[^-]*", str(entry).strip())
    )


def _matches(pattern: str) -> Callable[[Any], bool]:
    return lambda value: re.fullmatch(pattern, str(value)) is not None


_FORMATS: dict[str, tuple[Callable[[Any], bool], str]] = {
    "mesh_network": (
        lambda value: value in ("", None) or ("/" in str(value) and _parses(ipaddress.IPv4Network, str(value))),
        "an IPv4 network such as 10.213.0.0/16, or '' for no mesh",
    ),
    "neon_zone": (_matches(r"|[\w-]+(\.[\w-]+)*\.?"), "a DNS domain such as db.example.org"),
    "remote_storage_endpoint": (_matches(r"|None|(?i:https?)://\S+"), "a URL such as https://s3.example.org, or '' for AWS"),
    "bucket_mirror_endpoint": (_matches(r"|None|(?i:https?)://\S+"), "a URL such as https://s3.example.org, or '' for AWS"),
    "postgres_repository_url": (_matches(r"|None|[\w+]+:/\S+"), "the URL of an apt repository, or '' for none"),
    "remote_storage_bucket": (_matches(r"[\w.:-]*"), "the bucket's name alone, such as my-neon-bucket"),
    "control_plane_oidc_issuer": (_matches(r"|None|https://\S+"), "the provider's issuer URL, which begins with https://"),
    "control_plane_console_url": (_matches(r"https://\S+\s*"), "a URL such as https://console.db.example.org/"),
    "control_plane_oidc_ca_certificate": (
        _matches(r"(?s)|.*-----BEGIN CERTIFICATE-----.*"),
        "the text of a certificate, such as \"{{ lookup('file', 'ca.pem') }}\"",
    ),
    "proxy_floating_address": (
        lambda value: value in ("", None) or is_ipv4(value),
        "an IPv4 address without a prefix length, such as 192.0.2.10, or '' for none",
    ),
    "proxy_load_balancers": (
        lambda value: all(_parses(ipaddress.ip_network, one) and not one.endswith("/0") for one in entries(value)),
        "a list of the load balancers' addresses or networks, such as [192.0.2.5, 198.51.100.0/28]",
    ),
    "firewall_other_ports": (_matches("open|closed"), "open or closed"),
    "firewall_client_networks": (_are_networks, "a list of networks such as 192.0.2.0/24"),
    "neon_projects": (
        lambda value: isinstance(value, list) and all(isinstance(entry, Mapping) and "name" in entry for entry in value),
        "a list such as [{'name': 'shop'}]",
    ),
}


def problems(variables: Mapping[str, Any]) -> Iterator[str]:
    for name, (fits, wanted) in _FORMATS.items():
        if name in variables and not fits(variables[name]):
            yield f"{name} is {variables[name]!r}: use {wanted}"
    if (key := variables.get("control_plane_password_key")) and not re.fullmatch(r"[0-9a-fA-F]{64}", str(key).strip()):
        yield "control_plane_password_key is not 64 hexadecimal digits in quotes: generate one with openssl rand -hex 32"
