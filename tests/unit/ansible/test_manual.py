"""The example inventory, used as its comments say."""

import json
import shutil
import subprocess

import pytest

from tests.harness.manual import documented
from tests.unit.ansible.conftest import ROOT, encoded

KEY = "1" * 64


@pytest.fixture
def mine(tmp_path):
    """A copy of the example, with its vault filled in and encrypted."""
    mine = shutil.copytree(ROOT / "inventory/example", tmp_path / "mine")
    vault = mine / "group_vars/all/vault.yml"
    vault.write_text(vault.read_text().replace('""', f'"{KEY}"'))
    (tmp_path / "password").write_text("the vault's password")
    encrypt = documented("ansible-vault encrypt", {"FILE": vault})
    subprocess.run(f"{encrypt} --vault-password-file {tmp_path}/password", shell=True, check=True)
    return mine


def run(command, mine):
    """The message of a debug task, which connects to no host."""
    command = f"{command.replace('inventory/mine', str(mine))} --vault-password-file {mine.parent}/password"
    said = subprocess.check_output(command, shell=True, cwd=ROOT, text=True)
    return json.loads(said.partition("=>")[2])["msg"]


@pytest.mark.long
def test_the_example_finds_its_secrets_and_has_no_problems(mine):
    asked = "[remote_storage_secret_key | b64encode, groups | neon_misspelled(hostvars), groups | neon_problems(hostvars)]"
    assert run(f"ansible localhost -i inventory/mine -m debug -a 'msg={{{{ {asked} }}}}'", mine) == [encoded(KEY), [], []]
