"""The control node's part of a certificate by ACME: its key, the choice among copies, and the check of the variables."""

import base64
import hmac
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509 import load_pem_x509_certificate

_PREFIX = "endpoint_certificate_acme_"
_NAMES = ("provider", "email", "environment", "server", "extra_args")


def derived_key(secret: str, *context: object) -> str:
    """Derive a private key in PEM. Every operator and every recovery derives the same key, so it need not be stored."""
    digest = hmac.digest(secret.encode(), json.dumps(["endpoint certificate", *map(str, context)]).encode(), "sha256")
    # 255 bits are always below the order of the curve.
    key = ec.derive_private_key((int.from_bytes(digest) >> 1) + 1, ec.SECP256R1())
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def newest_chain(copies: Sequence[str], key: str) -> str:
    """Return the newest unexpired certificate for this key among files as slurp returns them, or "" if there is none."""
    public_key, usable = load_pem_private_key(key.encode(), None).public_key(), []
    for chain in map(base64.b64decode, copies):
        try:
            certificate = load_pem_x509_certificate(chain)
        except ValueError:  # a corrupt copy counts as none, and the playbook replaces it
            continue
        if certificate.public_key() == public_key and datetime.now(UTC) < certificate.not_valid_after_utc:
            usable.append((certificate.not_valid_before_utc, chain.decode()))
    return max(usable)[1] if usable else ""


def _faults(variables: Mapping[str, Any]) -> Iterator[str]:
    """Yield the faults of one host's ACME variables. No message quotes the environment, which is secret."""
    provider, email, environment, server, _ = (variables.get(_PREFIX + name) for name in _NAMES)
    if not provider:
        return
    if not re.fullmatch(r"[a-z0-9-]+", str(provider)):
        yield f"{_PREFIX}provider is {provider!r}: use lego's code of the DNS provider, such as route53 or rfc2136"
    if not re.fullmatch(r"[^@\s/]+@[^@\s/]+", str(email or "")):
        yield f"{_PREFIX}email is {email or ''!r}: set it to your email address, which lego needs for the ACME account"
    if server is not None and not re.fullmatch(r"https://\S+", str(server)):
        yield f"{_PREFIX}server is {server!r}: use the https:// URL of the CA's ACME directory"
    if environment is not None and not (
        isinstance(environment, Mapping)
        and all(re.fullmatch(r"\w+", str(name)) and isinstance(value, str | int) for name, value in environment.items())
    ):
        yield f"{_PREFIX}environment must map the names of lego's environment variables to texts or whole numbers"
    for other in ("endpoint_certificate_file", "endpoint_certificate_authority_file"):
        if variables.get(other):
            yield f"{_PREFIX}provider and {other} are both set: remove one of them"


def problems(groups: Mapping[str, list[str]], hostvars: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return the problems of the ACME variables. Each message names the variable, what is wrong, and the fix."""
    hosts = [hostvars[host] for group in ("control_plane", "proxies", "computes") for host in groups.get(group, [])]
    if not any(variables.get(f"{_PREFIX}provider") for variables in hosts):
        return []
    found = [fault for variables in hosts for fault in _faults(variables)]
    if not groups.get("control_plane"):
        found.append(f"{_PREFIX}provider needs a host in the group control_plane, which orders the certificate: add one")
    for name in (_PREFIX + name for name in _NAMES):
        if any(variables.get(name) != hosts[0].get(name) for variables in hosts):
            found.append(f"{name} differs between the control planes, proxies and compute hosts: set it for all hosts")
    return list(dict.fromkeys(found))


class FilterModule:
    """Gives Ansible the filters by name."""

    def filters(self) -> dict[str, Any]:
        return {"neon_acme_key": derived_key, "neon_acme_newest": newest_chain, "neon_acme_problems": problems}
