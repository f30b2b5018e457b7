"""What is wrong with the certificates that the inventory names: services would not start any more, or clients refuse them.

Invariant: reads files of the control node, and changes nothing.
"""

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import ansible.module_utils
from ansible.errors import AnsibleError
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509 import Certificate, DNSName, ExtensionNotFound, SubjectAlternativeName, load_pem_x509_certificate

# Ansible itself looks there for modules only.
ansible.module_utils.__path__.append(str(Path(__file__).resolve().parents[1] / "module_utils"))

from ansible.module_utils import neon_authority  # noqa: E402
from ansible.module_utils import neon_vault as vault  # noqa: E402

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
            found.append(load(vault.read(vault.locate(path))))
        except AnsibleError:
            return f"no vault password of this run decrypts {path}"
        except OSError as error:
            return f"{path or 'its key'} cannot be read: {error.strerror}"
        except (ValueError, TypeError, UnsupportedAlgorithm) as error:  # TypeError: it has a password
            return f"{path} cannot be used by the services: {error}"
    if found[0].public_key() != found[1].public_key():
        return f"the key {key} does not belong to the certificate {certificate}"
    if not found[0].not_valid_before_utc <= datetime.now(UTC) <= found[0].not_valid_after_utc:
        return f"{certificate} is valid from {found[0].not_valid_before_utc:%F} to {found[0].not_valid_after_utc:%F}, and not now"
    if name and name.lower() not in map(str.lower, _named(found[0])):
        return f"{certificate} is for {', '.join(_named(found[0])) or 'no name'}, and not for {name}"
    return None


def private_authorities(
    groups: Mapping[str, list[str]], hostvars: Mapping[str, Mapping[str, Any]], secrets_dir: str
) -> list[dict[str, Any]]:
    """The ``authorities`` of neon_secrets: those of the hosts for which the inventory names neither a certificate nor a CA."""
    found: dict[tuple[str, str], list[str]] = {}
    for host in groups.get("proxies", []) if groups.get("control_plane") else ():
        variables = hostvars[host]
        zone = variables.get("endpoint_certificate_zone") or variables.get("neon_zone")
        by_acme = variables.get("endpoint_certificate_acme_provider")
        if zone and not by_acme and not any(variables.get(f"{kind}_file") for kind in _KINDS):
            directory = variables.get("endpoint_certificate_dir") or f"{secrets_dir}/certificates/{zone}"
            found.setdefault((directory, zone), []).extend((variables.get("__cluster_seen") or {}).get("chains", []))
    return [{"directory": directory, "zone": zone, "chains": chains} for (directory, zone), chains in found.items()]


def signed(public_key: str, authority: str, key: str, names: list[str]) -> str:
    """A certificate with its chain. ``authority`` and ``key`` are files, which may be encrypted."""
    chain, secret = (vault.read(vault.locate(path)) for path in (authority, key))
    return neon_authority.sign(chain, secret, public_key.encode(), list(names))


def problems(groups: Mapping[str, list[str]], hostvars: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Each message names the variable, what is wrong, and the repair."""

    def found() -> Iterator[str]:
        for host in groups.get("proxies", []):
            for kind in _KINDS:
                certificate, key = (str(hostvars[host].get(f"{kind}_{name}") or "") for name in ("file", "key_file"))
                zone = hostvars[host].get("endpoint_certificate_zone") or hostvars[host].get("neon_zone")
                name = f"*.{zone}" if zone and kind == "endpoint_certificate" else None
                problem = _problem(certificate, key, name) if certificate else None
                if problem:
                    yield f"{kind}_file: {problem}. Set {kind}_file and {kind}_key_file to a valid certificate and its key"

    return list(dict.fromkeys(found()))


class FilterModule:
    """Gives Ansible the filters by name."""

    def filters(self) -> dict[str, Any]:
        return {
            "neon_certificate_problems": problems,
            "neon_private_authorities": private_authorities,
            "neon_signed": signed,
            "neon_located": lambda name: str(vault.locate(name)),
        }
