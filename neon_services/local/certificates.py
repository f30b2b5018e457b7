"""A private certificate authority, and the certificates of services.

``python -m neon_services.local.certificates make DIRECTORY`` makes one for ten years, ca-private.pem and ca-private.key;
``... sign AUTHORITY KEY NAME...`` prints a certificate for the public key that it reads, followed by that of the authority.
"""

import datetime
import ipaddress
import os
import sys
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
    load_pem_public_key,
)
from cryptography.x509.oid import NameOID


def _write(path: Path, content: bytes) -> None:
    """Write a file so that it is whole or absent after a power cut. ground/durable.py cannot be used, because Ansible loads
    this file without the package.
    """
    staged = path.with_name(f".{path.name}.new")
    with staged.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    staged.rename(path)


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _private_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _sign(
    subject: x509.Name,
    public_key: Any,
    issuer: x509.Name,
    key: Any,
    not_after: datetime.datetime,
    *extensions: tuple[x509.ExtensionType, bool],
) -> x509.Certificate:
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.datetime.now(datetime.UTC) - datetime.timedelta(hours=1))
        .not_valid_after(not_after)
    )
    for extension, critical in extensions:
        builder = builder.add_extension(extension, critical)
    return builder.sign(key, None if isinstance(key, Ed25519PrivateKey) else SHA256())


def certify(authority: x509.Certificate, key: Any, public_key: Any, *names: str) -> x509.Certificate:
    """Issue a certificate for these host names and addresses, valid for as long as the CA that signs it."""
    alternatives: list[x509.GeneralName] = []
    for name in names:
        try:
            alternatives.append(x509.IPAddress(ipaddress.ip_address(name)))
        except ValueError:
            alternatives.append(x509.DNSName(name))
    try:
        issuer = authority.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        identifier = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(issuer)
    except x509.ExtensionNotFound:  # older authorities have none
        identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.public_key())  # type: ignore[arg-type]
    return _sign(
        _name("service"),
        public_key,
        authority.subject,
        key,
        authority.not_valid_after_utc,
        (x509.SubjectAlternativeName(alternatives), False),
        (x509.BasicConstraints(ca=False, path_length=None), True),
        (identifier, False),
    )


class Authority:
    """A new certificate authority. ``ca_file`` is what clients are to trust; its key is in memory only."""

    def __init__(self, directory: Path, name: str = "tests", *, days: int = 1) -> None:
        """Create a CA. It and the certificates that it signs are valid for ``days``."""
        self.directory = directory
        self.key = ec.generate_private_key(ec.SECP256R1())
        subject = _name(f"authority {name}")
        self.certificate = _sign(
            subject,
            self.key.public_key(),
            subject,
            self.key,
            datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days),
            (x509.BasicConstraints(ca=True, path_length=None), True),
            (
                x509.KeyUsage(
                    digital_signature=True,
                    content_commitment=False,
                    key_encipherment=False,
                    data_encipherment=False,
                    key_agreement=False,
                    key_cert_sign=True,
                    crl_sign=True,
                    encipher_only=False,
                    decipher_only=False,
                ),
                True,
            ),
            (x509.SubjectKeyIdentifier.from_public_key(self.key.public_key()), False),
        )
        self.ca_file = directory / f"ca-{name}.pem"
        _write(self.ca_file, self.certificate.public_bytes(Encoding.PEM))

    def issue(self, *names: str) -> tuple[bytes, bytes, int]:
        """Issue a certificate for these host names and addresses. Return its key and itself in PEM, and its serial number."""
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = certify(self.certificate, self.key, key.public_key(), *names or ("localhost", "127.0.0.1"))
        return _private_pem(key), certificate.public_bytes(Encoding.PEM), certificate.serial_number

    def install(self, directory: Path, *names: str) -> int:
        """Write server.key and server.crt, the key first, and return the serial number."""
        key, certificate, serial = self.issue(*names)
        (directory / "server.key").write_bytes(key)
        (directory / "server.crt").write_bytes(certificate)
        return serial


def make(directory: Path) -> None:
    """Write a private authority for ten years into a directory that exists."""
    secret = _private_pem(Authority(directory, "private", days=3650).key)
    _write(directory / "ca-private.key", secret)  # last, so that a key never lacks its certificate


def sign(chain: bytes, key: bytes, public_key: bytes, names: list[str]) -> str:
    """Return a certificate for the public key, followed by the CA's chain. All are PEM."""
    authority = x509.load_pem_x509_certificate(chain)
    certificate = certify(authority, load_pem_private_key(key, None), load_pem_public_key(public_key), *names)
    return (certificate.public_bytes(Encoding.PEM) + chain).decode()


def main() -> None:
    """Make an authority, or sign as one."""
    order, *arguments = sys.argv[1:]
    if order == "make":
        os.umask(0o077)
        Path(arguments[0]).mkdir(parents=True, exist_ok=True)
        make(Path(arguments[0]))
    else:
        authority, key_file, *names = arguments
        print(sign(Path(authority).read_bytes(), Path(key_file).read_bytes(), sys.stdin.buffer.read(), names), end="")


if __name__ == "__main__":
    main()
