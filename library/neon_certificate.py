#!/usr/bin/python
"""Ensure that a host has a private key, and report whether it needs a new certificate."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)

from ..module_utils.neon_files import write

DOCUMENTATION = r"""
module: neon_certificate
short_description: Ensure that a host has a private key, and report whether it needs a new certificate
description:
  - The key is generated on the host and never leaves it.
  - Returns C(public_key), and C(wanted), which is false when the certificate is for that key and these names, signed by the
    CA, and valid for as long as the CA is.
  - Needs the Python package cryptography, so it runs with the interpreter of the services.
options:
  path:
    description: The certificate, PEM. The key is beside it, with the suffix C(.key).
    type: path
    required: true
  owner:
    description: The user that reads the key.
    type: str
    required: true
  names:
    description: Host names and addresses.
    type: list
    elements: str
    required: true
  authority:
    description: Certificate of the signing CA, PEM.
    type: str
    required: true
"""

EXAMPLES = r"""
- name: Create a key, and check its certificate
  neon_services.cluster.neon_certificate:
    path: /etc/neon/endpoints-neon-proxy.crt
    owner: postgres
    names: ["*.db.example.org"]
    authority: "{{ lookup('ansible.builtin.file', 'ca.pem') }}"
"""

RETURN = r"""
public_key:
  description: The host's public key, PEM.
  type: str
  returned: success
wanted:
  description: Whether the host needs a new certificate.
  type: bool
  returned: success
"""

ARGUMENTS = {
    "path": {"type": "path", "required": True},
    "owner": {"type": "str", "required": True},
    "names": {"type": "list", "elements": "str", "required": True},
    "authority": {"type": "str", "required": True},
}


def will_do(certificate: bytes, public_key: object, names: Iterable[str], authority: bytes) -> bool:
    """Return whether a new signature would give no better certificate."""
    try:
        found, issuer = x509.load_pem_x509_certificate(certificate), x509.load_pem_x509_certificate(authority)
        found.verify_directly_issued_by(issuer)
        alternatives = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (ValueError, TypeError, InvalidSignature, x509.ExtensionNotFound):
        return False
    named = {str(name.value) for name in alternatives}
    return found.public_key() == public_key and named == {*names} and found.not_valid_after_utc == issuer.not_valid_after_utc


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS)
    p = module.params
    certificate, key_file = Path(p["path"]), Path(p["path"]).with_suffix(".key")
    made = not key_file.exists()
    if made:
        key = ec.generate_private_key(ec.SECP256R1())
        write(
            key_file,
            key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode(),
            owner=p["owner"],
            mode=0o600,
        )
    public_key = load_pem_private_key(key_file.read_bytes(), None).public_key()
    current = certificate.read_bytes() if certificate.exists() else b""
    module.exit_json(
        changed=made,
        public_key=public_key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode(),
        wanted=not will_do(current, public_key, p["names"], p["authority"].encode()),
    )


if __name__ == "__main__":
    main()
