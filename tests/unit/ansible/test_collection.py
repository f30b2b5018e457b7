"""The collection, installed in an empty directory: its modules' documentation, and init.yml."""

import json
import os
import subprocess

import pytest
import yaml
from ansible.module_utils.common.arg_spec import ArgumentSpecValidator

from tests.manual import documented
from tests.unit.ansible.conftest import ROOT

MODULES = sorted(path.stem for path in ROOT.glob("library/*.py"))
KEYS = {"AWS_ACCESS_KEY_ID": "access", "AWS_SECRET_ACCESS_KEY": "a secret {{ with braces"}


@pytest.fixture(scope="module")
def shell(tmp_path_factory):
    home = tmp_path_factory.mktemp("operator")
    (home / "password").write_text("the vault's password")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("ANSIBLE_", "AWS_"))}

    def shell(command, directory=home, status=0, **variables):
        variables = environment | {"ANSIBLE_HOME": str(home / "ansible"), "PASSWORD": str(home / "password")} | variables
        done = subprocess.run(["bash", "-ec", command], cwd=directory, env=variables, text=True, capture_output=True, input="")
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout

    shell(f"{documented('ansible-galaxy collection build')} --output-path {home}", ROOT)
    shell(documented("ansible-galaxy collection install neon_services-cluster"))
    return shell


@pytest.mark.long
def test_the_tarball_has_no_inventory_and_nothing_hidden(shell):
    names = shell("tar --list --file neon_services-cluster-*.tar.gz").split()
    assert "site.yml" in names and not [name for name in names if name.startswith((".", "inventory"))]
    assert "neon_services.cluster.neon_project" in shell(documented("ansible-doc -l"))


def test_every_module_has_valid_examples_and_return_values(shell, load):
    shown = json.loads(shell(f"ansible-doc --json {' '.join(f'neon_services.cluster.{name}' for name in MODULES)}"))
    assert len(shown) == len(MODULES)
    for name, module in shown.items():
        short = name.rpartition(".")[2]
        code = load(f"library/{short}.py")
        arguments = (code if hasattr(code, "ARGUMENTS") else load(f"action_plugins/{short}.py")).ARGUMENTS
        assert arguments.keys() == module["doc"]["options"].keys(), name
        assert module["return"] and all({"description", "type", "returned"} <= {*value} for value in module["return"].values())
        examples = [task for task in yaml.safe_load(module["examples"]) if name in task]
        assert examples, name
        for task in examples:
            templated = {key for key, value in task[name].items() if str(value).startswith("{{")}
            known = {key: {"type": "raw"} if key in templated else spec for key, spec in arguments.items()}
            assert ArgumentSpecValidator(known).validate(task[name]).error_messages == [], name


@pytest.mark.long
def test_init_writes_the_shipped_example_once(shell, tmp_path):
    init = "ansible-playbook neon_services.cluster.init --vault-password-file $PASSWORD"
    shell(init, tmp_path, **KEYS)
    assert (tmp_path / "inventory/hosts.yml").read_text() == (ROOT / "inventory/three-servers/hosts.yml").read_text()
    files = {path: path.read_text() for path in tmp_path.rglob("*") if path.is_file()}
    encrypted = {path.name for path, text in files.items() if text.startswith("$ANSIBLE_VAULT;")}
    assert encrypted == {"vault.yml", "ca-private.key"}
    asked = "[remote_storage_secret_key, groups | neon_misspelled(hostvars), groups | neon_problems(hostvars)]"
    debug = f"ansible localhost -i {tmp_path}/inventory --vault-password-file $PASSWORD -m debug -a 'msg={{{{ {asked} }}}}'"
    assert json.loads(shell(debug, ROOT).partition("=>")[2])["msg"] == [KEYS["AWS_SECRET_ACCESS_KEY"], [], []]
    assert "is not empty" in shell(init, tmp_path, status=2, **KEYS)
    assert files == {path: path.read_text() for path in tmp_path.rglob("*") if path.is_file()}


@pytest.mark.long
def test_init_names_every_bad_answer_and_writes_nothing(shell, tmp_path):
    answers = "-e servers=a,A,b:22,999.1.1.1 -e zone=../DB -e s3_endpoint=s3.example.org -e s3_bucket=s3://b -e s3_region="
    said = shell(f"ansible-playbook neon_services.cluster.init {answers}", tmp_path, status=2)
    named = ("'b:22' is not", "'999.1.1.1' is not", "zone is", "endpoint is", "bucket is", "s3_region is")
    for fault in ("name at least three different", *named, "keys are missing", "needs a password"):
        assert fault in said
    assert "placeholder" in shell("ansible-playbook neon_services.cluster.init -e servers=a,b,c", tmp_path, status=2)
    assert not list(tmp_path.iterdir())


def test_the_settings_that_init_writes_are_those_of_the_clone():
    written, ours = (
        {line for line in (ROOT / name).read_text().splitlines() if " = " in line}
        for name in ("playbooks/templates/ansible.cfg.j2", "ansible.cfg")
    )
    assert "inject_facts_as_vars = false" in written <= ours
