"""What is wrong with the certificates that the inventory names: services would not start any more, or clients refuse them.

Invariant: reads files of the control node, and changes nothing.
"""

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509 import (
    Certificate,
    DNSName,
    ExtensionNotFound,
    SubjectAlternativeName,
    load_pem_x509_certificate,
    load_pem_x509_certificates,
)

_ROOT = Path(__file__).resolve().parents[1]  # paths that are not absolute begin here
_KINDS = ("endpoint_certificate", "endpoint_certificate_authority")


def _named(certificate: Certificate) -> list[str]:
    """The host names that it is for."""
    try:
        return certificate.extensions.get_extension_for_class(SubjectAlternativeName).value.get_values_for_type(DNSName)
    except ExtensionNotFound:
        return []


def _problem(certificate: str, key: str, name: str | None) -> str | None:
    """What is wrong with a certificate and its key. ``name``: what it must be for."""
    found: list[Any] = []
    for path, load in ((certificate, load_pem_x509_certificate), (key, lambda pem: load_pem_private_key(pem, None))):
        try:
            found.append(load((_ROOT / Path(path).expanduser()).read_bytes()))
        except OSError as error:
            return f"{path or 'its key'} cannot be read: {error.strerror}"
        except (ValueError, TypeError, UnsupportedAlgorithm) as error:  # TypeError: it has a password
            return f"{path} is of no use to services: {error}"
    if found[0].public_key() != found[1].public_key():
        return f"the key {key} does not belong to the certificate {certificate}"
    if not found[0].not_valid_before_utc <= datetime.now(UTC) <= found[0].not_valid_after_utc:
        return f"{certificate} is valid from {found[0].not_valid_before_utc:%F} to {found[0].not_valid_after_utc:%F}, and not now"
    if name and name.lower() not in map(str.lower, _named(found[0])):
        return f"{certificate} is for {', '.join(_named(found[0])) or 'no name'}, and not for {name}"
    return None


def _lost_authority(variables: Mapping[str, Any], chains: list[str]) -> str | None:
    """What is wrong when a private authority signed what a host has, and is not here: clients would not know a new one."""
    if any(variables.get(f"{kind}_file") for kind in _KINDS):
        return None
    zone = variables.get("endpoint_certificate_zone") or variables.get("neon_zone")
    directory = _ROOT / Path(variables.get("endpoint_certificate_dir") or f".cache/certificates/{zone}").expanduser()
    here = directory / "ca-private.pem"
    ours = load_pem_x509_certificate(here.read_bytes()) if here.exists() else None
    signers = [load_pem_x509_certificates(chain.encode())[-1] for chain in chains if "BEGIN" in chain]
    if all(signer == ours or signer.subject.rfc4514_string() != "CN=authority private" for signer in signers):
        return None
    return (
        f"endpoint_certificate_dir: {directory} has not the private authority that clients trust. Copy that directory from the "
        "clone, or the machine, that site.yml ran from before. If it is lost, delete /etc/neon/endpoints-*.crt on all hosts; "
        "clients that check names need the new ca-private.pem then"
    )


def problems(groups: Mapping[str, list[str]], hostvars: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Each message names the variable, what is wrong, and the repair."""

    def found() -> Iterator[str]:
        for host in (*groups.get("proxies", []), *groups.get("computes", [])):
            for kind in _KINDS:
                certificate, key = (str(hostvars[host].get(f"{kind}_{name}") or "") for name in ("file", "key_file"))
                zone = hostvars[host].get("endpoint_certificate_zone") or hostvars[host].get("neon_zone")
                name = f"*.{zone}" if zone and kind == "endpoint_certificate" else None
                problem = _problem(certificate, key, name) if certificate else None
                if problem:
                    yield f"{kind}_file: {problem}. Set {kind}_file and {kind}_key_file to a certificate that is good, and its key"
            if lost := _lost_authority(hostvars[host], (hostvars[host].get("__cluster_seen") or {}).get("chains", [])):
                yield lost

    return list(dict.fromkeys(found()))


class FilterModule:
    """Gives Ansible the filter by name."""

    def filters(self) -> dict[str, Any]:
        return {"neon_certificate_problems": problems}
