"""The script neon-admin that the roles install hands the host's storage to the program."""

import subprocess
from pathlib import Path

import msgspec
import pytest
from ansible.parsing.dataloader import DataLoader
from ansible.plugins.loader import filter_loader
from ansible.template import Templar, trust_as_template

from neon_services.admin.programs import STORAGE_VARIABLE, Storage
from neon_services.ground.remote_storage import parse_remote_storage_option
from tests.unit.ansible.conftest import ROOT

HOST = {
    "ansible_managed": "Ansible managed",
    "cluster_user": "neon",
    "cluster_epoch": 1,
    "cluster_config_dir": "/etc/neon",
    "cluster_token_dir": "/etc/neon/tokens",
    "cluster_machine": {"instances": ["one"]},
    "cluster_topology": {"control_planes": [{"name": "one", "url": "url"}], "safekeepers": [], "pageservers": []},
    "remote_storage_endpoint": "http://127.0.0.1:9",
    "remote_storage_prefix": "p",
    "bucket_mirror_prefix": "m",
}
DATA = {"pages": "p/pageserver", "wal": "p/safekeeper"}


def render(role: str, variables: dict[str, object]) -> str:
    filter_loader.add_directory(str(ROOT / "filter_plugins"))
    loader, known = DataLoader(), {}
    for path in (ROOT / f"roles/{name}/{kind}/main.yml" for name in ("remote_storage", role) for kind in ("defaults", "vars")):
        known |= loader.load_from_file(str(path), trusted_as_template=True)
    template = next(ROOT.glob(f"roles/{role}/templates/neon-admin*"), None)
    text = template.read_text() if template else "{{ __bucket_mirror_commands[0].content }}"
    return Templar(loader, known | variables).template(trust_as_template(text))


@pytest.mark.parametrize("key_command", ["", """/bin/sh -c 'cat "$HOME/root key"'"""])
@pytest.mark.parametrize(
    ("role", "prefixes"),
    [("control_plane", DATA | {"control": "p/"}), ("pageserver", DATA), ("bucket_mirror", {"mirror": "m"})],
)
def test_the_program_gets_the_tables(role: str, prefixes: dict[str, str], key_command: str, tmp_path: Path) -> None:
    program = tmp_path / "bin/neon-admin"
    program.parent.mkdir()
    program.write_text(f"#!/bin/sh\nprintenv {STORAGE_VARIABLE}\n")
    program.chmod(0o755)
    variables = {"neon_services_release_dir": str(tmp_path), "remote_storage_encryption_key_command": key_command}
    storage = msgspec.json.decode(subprocess.check_output(["sh", "-c", render(role, HOST | variables)]), type=Storage)
    assert storage.encrypted == bool(key_command)
    for name, script in (("systemctl", "echo LANG=C; echo https_proxy=ours"), ("runuser", 'echo "$1 $2"; shift 3; exec "$@"')):
        program.with_name(name).write_text(f"#!/bin/sh\n{script}\n")
        program.with_name(name).chmod(0o755)
    login = {"PATH": f"{program.parent}:/usr/bin:/bin", "HTTP_PROXY": "the login's", "https_proxy": "the login's"}
    user, *environment = subprocess.check_output([*storage.as_service, "env"], env=login, text=True).splitlines()
    assert user == "-u neon" and [line for line in environment if "_proxy=" in line.lower()] == ["https_proxy=ours"]
    assert storage.libraries == f"{tmp_path}/postgres"
    for name, prefix in prefixes.items():
        table = parse_remote_storage_option(getattr(storage, name))
        assert table["prefix_in_bucket"] == prefix
        assert table.get("encryption", {}).get("root_keys_command", "") == key_command
