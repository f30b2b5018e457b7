"""The role endpoint_certificate as an operator uses it, in each of its three ways, with this machine for a host."""

import getpass
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from cryptography.x509 import Certificate, load_pem_x509_certificate

from tests.harness.credentials import Authority

ROOT = Path(__file__).resolve().parents[3]


def deploy(directory: Path, **variables: Any) -> tuple[int, Certificate, bytes]:
    """Run the role: how much it changed, and the certificate and key that are there now."""
    shared = {
        "ansible_connection": "local",
        "ansible_python_interpreter": sys.executable,
        "neon_services_release_dir": sys.prefix,
        "neon_zone": "db.test",
        "mesh_network": "",
        "control_plane_password_key": "0" * 64,
        "cluster_config_dir": str(directory),
        "endpoint_certificate_user": getpass.getuser(),
        "endpoint_certificate_dir": str(directory / "private"),
    }
    inventory, playbook = directory / "inventory.json", directory / "playbook.json"
    hosts = {"hosts": {"here": {"neon_address": "192.0.2.1"}}}
    inventory.write_text(json.dumps({"all": {"vars": shared | variables}, "proxies": hosts, "control_plane": hosts}))
    playbook.write_text(json.dumps([{"hosts": "here", "gather_facts": False, "roles": ["endpoint_certificate"]}]))
    ran = subprocess.run(
        [Path(sys.executable).with_name("ansible-playbook"), "-i", inventory, playbook],
        env=os.environ | {"ANSIBLE_CONFIG": str(ROOT / "ansible.cfg"), "ANSIBLE_ROLES_PATH": str(ROOT / "roles")},
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout
    name = directory / f"endpoints-{getpass.getuser()}"
    certificate = load_pem_x509_certificate(name.with_suffix(".crt").read_bytes())
    return int(ran.stdout.partition("changed=")[2].split()[0]), certificate, name.with_suffix(".key").read_bytes()


def test_a_private_authority_then_yours_then_a_certificate_of_your_own(tmp_path: Path) -> None:
    _, private, key = deploy(tmp_path)
    private.verify_directly_issued_by(load_pem_x509_certificate((tmp_path / "private/ca-private.pem").read_bytes()))
    assert deploy(tmp_path) == (0, private, key)

    yours = tmp_path / "yours"
    subprocess.run([sys.executable, "-m", "neon_services.local.certificates", "make", yours], check=True)
    authority = {"file": f"{yours}/ca-private.pem", "key_file": f"{yours}/ca-private.key"}
    _, signed, same_key = deploy(
        tmp_path, **{f"endpoint_certificate_authority_{name}": path for name, path in authority.items()}
    )
    signed.verify_directly_issued_by(load_pem_x509_certificate((yours / "ca-private.pem").read_bytes()))
    assert same_key == key, "the host keeps its key"

    Authority(tmp_path).install(tmp_path, "*.db.test")
    own = {name: tmp_path / f"server.{kind}" for name, kind in (("file", "crt"), ("key_file", "key"))}
    _, installed, own_key = deploy(tmp_path, **{f"endpoint_certificate_{name}": str(path) for name, path in own.items()})
    assert (installed, own_key) == (load_pem_x509_certificate(own["file"].read_bytes()), own["key_file"].read_bytes())
