"""The collection, installed in an empty directory: its modules' documentation, and init.yml."""

import base64
import json
import os
import re
import shutil
import subprocess

import pytest
import yaml
from ansible.module_utils.common.arg_spec import ArgumentSpecValidator

from tests.harness.manual import commands, documented
from tests.support.terminal import converse
from tests.unit.ansible.conftest import ROOT, encoded

MODULES = sorted(path.stem for path in ROOT.glob("library/*.py"))
KEYS = {"AWS_ACCESS_KEY_ID": "access", "AWS_SECRET_ACCESS_KEY": "a secret {{ with braces"}


@pytest.fixture(scope="module")
def shell(tmp_path_factory):
    home = tmp_path_factory.mktemp("operator")
    (home / "password").write_text("the vault's password")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("ANSIBLE_", "AWS_"))}

    def shell(command, directory=home, status=0, answers=None, **variables):
        variables = environment | {"ANSIBLE_HOME": str(home / "ansible"), "PASSWORD": str(home / "password")} | variables
        if answers is not None:
            ended, said = converse(command, answers, directory, variables)
            assert ended == status, said
            return said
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
    said = shell(init, tmp_path, status=2, **KEYS)
    assert "client_networks is missing" in said and "production is ''" in said and not list(tmp_path.iterdir())
    init += " -e client_networks=198.51.100.0/24 -e production=false"
    shell(init, tmp_path, **KEYS)
    assert (tmp_path / "inventory/hosts.yml").read_text() == (ROOT / "inventory/three-servers/hosts.yml").read_text()
    files = {path: path.read_text() for path in tmp_path.rglob("*") if path.is_file()}
    encrypted = {path.name for path, text in files.items() if text.startswith("$ANSIBLE_VAULT;")}
    assert encrypted == {"vault.yml", "ca-private.key"}
    asked = "[remote_storage_secret_key | b64encode, groups | neon_misspelled(hostvars), groups | neon_problems(hostvars)]"
    debug = f"ansible localhost -i {tmp_path}/inventory --vault-password-file $PASSWORD -m debug -a 'msg={{{{ {asked} }}}}'"
    assert json.loads(shell(debug, ROOT).partition("=>")[2])["msg"] == [encoded(KEYS["AWS_SECRET_ACCESS_KEY"]), [], []]
    assert "is not empty" in shell(init, tmp_path, status=2, **KEYS)
    assert files == {path: path.read_text() for path in tmp_path.rglob("*") if path.is_file()}


@pytest.mark.long
def test_init_names_every_bad_answer_and_writes_nothing(shell, tmp_path):
    answers = "-e servers=a,A,b:22,999.1.1.1 -e zone=../DB -e s3_endpoint=s3.example.org -e s3_bucket=s3://b -e s3_region="
    answers += " -e production=maybe -e floating_address=here -e backups=there -e client_networks=office -e postgres_major=14"
    said = shell(f"ansible-playbook neon_services.cluster.init {answers}", tmp_path, status=2)
    named = ("'b:22' is not", "'999.1.1.1' is not", "zone is", "endpoint is", "bucket is", "s3_region is")
    named += ("production is", "proxy_floating_address is", "backups is", "only a production inventory", "client_networks has")
    for fault in ("name at least three different", *named, "postgres_major is '14'", "keys are missing", "needs a password"):
        assert fault in said
    assert "placeholder" in shell("ansible-playbook neon_services.cluster.init -e servers=a,b,c", tmp_path, status=2)
    assert not list(tmp_path.iterdir())


INIT = "ansible-playbook neon_services.cluster.init -i localhost, --vault-password-file $PASSWORD"
FIRST_PROMPTS = dict.fromkeys(
    ("DNS names", "ssh user", "DNS domain", "S3 service", "region", r"The bucket \[", "access key", "secret key"), ""
) | {"clients connect": "198.51.100.0/24", "Postgres major": ""}
SCRIPTED = (
    "-e servers=db-1.example.org,db-2.example.org,db-3.example.org -e ssh_user=root -e zone=db.example.org -e s3_endpoint="
    " -e s3_region=eu-central-1 -e s3_bucket=my-neon-bucket -e s3_access_key= -e s3_secret_key="
    " -e client_networks=198.51.100.0/24"
)


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "answers"), [(f"{SCRIPTED} -e production=false", {}), ("", FIRST_PROMPTS | {"production": "no"})]
)
def test_init_writes_the_shipped_example_on_a_terminal(shell, tmp_path, options, answers):
    said = shell(f"{INIT} {options}", tmp_path, answers=answers, **KEYS)
    assert "WARNING" not in said and ("Is this for production" in said) == (not options)
    assert (tmp_path / "inventory/hosts.yml").read_text() == (ROOT / "inventory/three-servers/hosts.yml").read_text()


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "answers", "written"),
    [
        ("", FIRST_PROMPTS | {"Postgres major": "Debian"}, {}),
        (
            f"{SCRIPTED} -e postgres_major=16",
            {},
            {"postgres_versions": [16], "postgres_repository_url": "https://apt.postgresql.org/pub/repos/apt"},
        ),
    ],
)
def test_init_takes_another_major_or_leaves_pgdg_out(shell, tmp_path, options, answers, written):
    shell(f"{INIT} {options} -e production=false", tmp_path, answers=answers, **KEYS)
    variables = yaml.safe_load((tmp_path / "inventory/hosts.yml").read_text())["all"]["vars"]
    assert {name: value for name, value in variables.items() if name.startswith("postgres_")} == written


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "answers"),
    [
        (f"{SCRIPTED} -e production=true -e floating_address=192.0.2.10 -e backups=s3://copies/neon 2>&1", None),
        (
            "",
            FIRST_PROMPTS
            | {"production": "Yes", "IPv4 address": "192.0.2.10", "backups go": "s3://copies/neon", "DNS provider": ""},
        ),
    ],
)
def test_init_writes_a_production_inventory(shell, tmp_path, options, answers):
    assert "WARNING" not in shell(f"{INIT} {options}", tmp_path, answers=answers, **KEYS)
    site = "ansible-playbook neon_services.cluster.site -i inventory --vault-password-file $PASSWORD --list-hosts 2>&1"
    assert "WARNING" not in shell(site, tmp_path)
    asked = (
        "[groups | neon_misspelled(hostvars) + groups | neon_problems(hostvars),"
        " groups.monitoring | length, neon_projects[0].branches[0].endpoint, proxy_floating_address,"
        " backup_target, backup_s3_secret_key | b64encode]"
    )
    debug = (
        f"ansible db-1.example.org -i {tmp_path}/inventory --vault-password-file $PASSWORD -m debug -a 'msg={{{{ {asked} }}}}'"
    )
    endpoint = {"compute_units": "auto", "keep_sessions": True, "standby": True, "suspend_after_s": -1}
    key = encoded(KEYS["AWS_SECRET_ACCESS_KEY"])
    assert json.loads(shell(debug, ROOT).partition("=>")[2])["msg"] == [[], 3, endpoint, "192.0.2.10", "s3://copies/neon", key]


@pytest.mark.long
@pytest.mark.parametrize("backups", ["", "-e backups=/var/backups/neon"])
def test_production_needs_backups_outside_the_servers(shell, tmp_path, backups):
    assert "survives the servers" in shell(f"{INIT} {SCRIPTED} -e production=true {backups}", tmp_path, status=2, **KEYS)
    assert not list(tmp_path.iterdir())


@pytest.mark.long
def test_the_vaults_key_opens_the_backups_of_every_project(shell, production, tmp_path):
    asked = "[backup_branches, backup_age_recipients, vault_backup_age_secret_key] | to_json | b64encode"
    debug = f"ansible db-1.example.org -i {production}/inventory --vault-password-file $PASSWORD"
    debug += f" -m debug -a 'msg={{{{ {asked} }}}}'"
    branches, (recipient,), key = json.loads(base64.b64decode(json.loads(shell(debug, ROOT).partition("=>")[2])["msg"]))
    (tmp_path / "key").write_text(key)
    assert (branches, shell(f"echo rows | age -r {recipient} | age -d -i key", tmp_path)) == (["*"], "rows\n")


#: Commands for a clone, with an inventory that init.yml has not written.
FOR_A_CLONE = {
    ("docs/start/three-servers.md", "ansible-playbook site.yml -i inventory/mine"),
    ("docs/operate/reboot.md", "ansible-playbook playbooks/reboot.yml -i inventory/mine"),
}
TYPED = {"Vault password": "the vault's password"}


@pytest.fixture(scope="module")
def production(shell, tmp_path_factory):
    """The directory of an operator who has run the README's command."""
    directory = tmp_path_factory.mktemp("production")
    answers = TYPED | FIRST_PROMPTS | {"production": "yes", "IPv4 address": "", "backups go": "s3://copies", "DNS provider": ""}
    shell(documented("ansible-playbook neon_services.cluster.init"), directory, answers=answers, **KEYS)
    return directory


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        command
        for command, pages in commands().items()
        if command.startswith("ansible-playbook ") and ".init " not in command
        if any((page, command) not in FOR_A_CLONE and not page.startswith("docs/internals/") for page in pages)
    ],
)
def test_the_manuals_playbooks_find_the_production_inventory_and_ask_for_its_vault(shell, production, command):
    """With --list-hosts, no server is contacted."""
    with_a_server = re.sub(r"\b(HOST|ps2)\b", "db-1.example.org", command)
    said = shell(f"{with_a_server} --list-hosts", production, answers=TYPED)
    assert "db-1.example.org" in said and "WARNING" not in said


@pytest.mark.long
def test_a_script_can_turn_the_prompt_off(shell, production):
    unattended = "ANSIBLE_ASK_VAULT_PASS=false ANSIBLE_VAULT_PASSWORD_FILE=$PASSWORD"
    said = shell(f"{unattended} ansible-inventory -i inventory --host db-1.example.org", production, answers={})
    assert "remote_storage_encryption_key" in said


@pytest.mark.long
def test_the_manuals_mirror_fits_the_production_inventory(shell, production, tmp_path):
    """Its host is in no other group, and needs the cluster's variables all the same."""
    example = re.search(r"(?s)```yaml\n(bucket_mirror:.*?)```", (ROOT / "docs/operate/mirror.md").read_text())[1]
    hosts = shutil.copytree(production / "inventory", tmp_path / "inventory") / "hosts.yml"
    hosts.write_text(hosts.read_text().replace("bucket_mirror: {hosts: {}}\n", re.sub("{{.*}}", "a key", example)))
    asked = "[groups | neon_problems(hostvars), remote_storage_bucket]"
    debug = f"ansible mirror.example.org -i {hosts.parent} --vault-password-file $PASSWORD -m debug -a 'msg={{{{ {asked} }}}}'"
    assert json.loads(shell(debug, ROOT).partition("=>")[2])["msg"] == [[], "my-neon-bucket"]


@pytest.mark.long
@pytest.mark.parametrize("prompted", [False, True])
def test_init_offers_acme_and_keeps_the_credentials_in_the_vault(shell, tmp_path, prompted):
    credentials = {"HTTPREQ_USERNAME": "operator", "HTTPREQ_PASSWORD": 'a "token" {{ with braces'}
    email, names = "ops@example.org", ",".join(credentials)
    if prompted:
        answers = FIRST_PROMPTS | {"production": "yes", "IPv4 address": "", "backups go": "s3://copies"}
        answers |= {"DNS provider": "httpreq", "ACME account": email, "separated by commas": names}
        said = shell(INIT, tmp_path, answers=answers, **KEYS, **credentials)
    else:
        options = f"-e production=false -e acme_provider=httpreq -e acme_email={email} -e acme_variables={names}"
        said = shell(f"{INIT} {SCRIPTED} {options}", tmp_path, **KEYS, **credentials)
    assert "with braces" not in said + "".join(path.read_text() for path in tmp_path.rglob("*") if path.is_file())
    asked = (
        "[groups | neon_misspelled(hostvars) + groups | neon_acme_problems(hostvars), endpoint_certificate_acme_provider,"
        ' endpoint_certificate_acme_email, endpoint_certificate_acme_environment | dictsort | flatten | map("b64encode")]'
    )
    debug = (
        f"ansible db-1.example.org -i {tmp_path}/inventory --vault-password-file $PASSWORD -m debug -a 'msg={{{{ {asked} }}}}'"
    )
    environment = [encoded(text) for pair in sorted(credentials.items()) for text in pair]
    assert json.loads(shell(debug, ROOT).partition("=>")[2])["msg"] == [[], "httpreq", email, environment]


@pytest.mark.long
@pytest.mark.parametrize("option", ["reboot_when_required=ture", "reboot_if_required=true"])
def test_a_mistyped_option_reboots_nothing(shell, option):
    command = f"ansible-playbook neon_services.cluster.reboot -i db-1.invalid, -e {option}"
    assert "Nothing was rebooted" in shell(command, status=2)


@pytest.mark.long
def test_init_takes_none_for_no_dns_provider(shell, tmp_path):
    answers = FIRST_PROMPTS | {"production": "yes", "IPv4 address": "", "backups go": "s3://copies", "DNS provider": "None"}
    shell(INIT, tmp_path, answers=answers, **KEYS)
    assert "acme_provider" not in (tmp_path / "inventory/hosts.yml").read_text()


@pytest.mark.long
def test_init_refuses_incomplete_acme_answers(shell, tmp_path):
    said = shell(f"{INIT} {SCRIPTED} -e acme_provider=Route53 -e acme_variables=a-typed-secret", tmp_path, status=2, **KEYS)
    assert all(fault in said for fault in ("provider is 'Route53'", "email is ''", "not in the environment"))
    assert "a-typed-secret" not in said and not list(tmp_path.iterdir())
    assert "need a DNS provider" in shell(f"{INIT} {SCRIPTED} -e acme_email=ops@example.org", tmp_path, status=2, **KEYS)


def test_the_settings_that_init_writes_are_those_of_the_clone():
    written, ours = (
        {line for line in (ROOT / name).read_text().splitlines() if " = " in line}
        for name in ("playbooks/templates/ansible.cfg.j2", "ansible.cfg")
    )
    assert "inject_facts_as_vars = false" in written <= ours | {"ask_vault_pass = true"}
