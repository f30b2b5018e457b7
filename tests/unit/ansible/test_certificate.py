"""The certificates that proxies and compute hosts get: an authority signs them once."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509 import load_pem_x509_certificates

from tests.harness.credentials import Authority

NAMES = ["*.db.test", "db.test", "192.0.2.1"]


@pytest.fixture
def module(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("library/neon_certificate.py")


def run(*arguments: str | Path, stdin: bytes = b"") -> bytes:
    command = [sys.executable, "-m", "neon_services.local.certificates", *map(str, arguments)]
    return subprocess.run(command, input=stdin, stdout=subprocess.PIPE, check=True).stdout


def test_a_certificate_is_signed_once(module: ModuleType, tmp_path: Path) -> None:
    run("make", tmp_path)
    assert (tmp_path / "ca-private.key").stat().st_mode & 0o77 == 0
    authority, public_key = (tmp_path / "ca-private.pem").read_bytes(), ec.generate_private_key(ec.SECP256R1()).public_key()
    request = public_key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    signed = run("sign", tmp_path / "ca-private.pem", tmp_path / "ca-private.key", *NAMES, stdin=request)
    assert len(load_pem_x509_certificates(signed)) == 2, "clients may know only who stands above the authority"
    assert module.will_do(signed, public_key, NAMES, authority)
    assert not module.will_do(b"", public_key, NAMES, authority)
    assert not module.will_do(signed, ec.generate_private_key(ec.SECP256R1()).public_key(), NAMES, authority)
    assert not module.will_do(signed, public_key, NAMES[:2], authority)
    assert not module.will_do(signed, public_key, NAMES, Authority(tmp_path).certificate.public_bytes(Encoding.PEM))


def test_authorities_of_other_kinds_sign_too(tmp_path: Path) -> None:
    public_key = ec.generate_private_key(ec.SECP256R1()).public_key()
    request = public_key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    for name, *options in (("ed25519", "ed25519"), ("old", "rsa:2048", "-addext", "subjectKeyIdentifier=none")):
        authority, key = tmp_path / f"{name}.pem", tmp_path / f"{name}.key"
        made = ["-x509", "-nodes", "-subj", f"/CN={name}", "-keyout", key, "-out", authority, "-newkey", *options]
        subprocess.run(["openssl", "req", *made], check=True, capture_output=True)
        signed = load_pem_x509_certificates(run("sign", authority, key, *NAMES, stdin=request))
        signed[0].verify_directly_issued_by(signed[1])


def test_a_wrong_key_is_found_before_any_host_has_it(load: Callable[[str], ModuleType], tmp_path: Path) -> None:
    problems = load("filter_plugins/neon_certificates.py").problems
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        Authority(tmp_path).install(tmp_path / name, "*.db.test")

    def found(certificate: str, key: str) -> list[str]:
        files = {"file": tmp_path / certificate, "key_file": tmp_path / key}
        variables = {f"endpoint_certificate_{name}": str(path) for name, path in files.items()} | {"neon_zone": "DB.test"}
        return problems({"proxies": ["a", "b"]}, {"a": variables, "b": variables})

    assert found("one/server.crt", "one/server.key") == []
    for key, said in (
        ("two/server.key", "does not belong to"),
        ("none", "cannot be read"),
        ("one/server.crt", "cannot be used"),
    ):
        (problem,) = found("one/server.crt", key)
        assert said in problem


@pytest.mark.parametrize(("days", "name", "said"), [(0, "*.db.test", "and not now"), (1, "db.test", "and not for *.db.test")])
def test_clients_would_refuse_it(load: Callable[[str], ModuleType], tmp_path: Path, days: int, name: str, said: str) -> None:
    Authority(tmp_path, days=days).install(tmp_path, name)
    files = {"endpoint_certificate_file": tmp_path / "server.crt", "endpoint_certificate_key_file": tmp_path / "server.key"}
    hostvars = {"a": files | {"neon_zone": "db.test"}}
    (problem,) = load("filter_plugins/neon_certificates.py").problems({"proxies": ["a"]}, hostvars)
    assert said in problem


def test_a_private_ca_is_needed_only_where_the_inventory_names_no_other(load):
    needed = load("filter_plugins/neon_certificates.py").private_authorities
    hostvars = {
        "a": {"neon_zone": "db.test", "__cluster_seen": {"chains": ["of a"]}},
        "b": {"neon_zone": "db.test", "__cluster_seen": {"chains": ["of b"]}},
        "c": {"neon_zone": "db.test", "endpoint_certificate_file": "bought.pem", "__cluster_seen": {"chains": ["of c"]}},
    }
    groups = {"proxies": ["a", "c"], "computes": ["b"]}
    assert needed(groups, hostvars, "/secrets") == []
    found = needed(groups | {"control_plane": ["a"]}, hostvars, "/secrets")
    assert found == [{"directory": "/secrets/certificates/db.test", "zone": "db.test", "chains": ["of a"]}]
