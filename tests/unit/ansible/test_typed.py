"""Inventories as people type them, and as earlier releases took them."""

import copy
import subprocess

import pytest
import yaml
from ansible.errors import AnsibleFilterError

from tests.unit.ansible.conftest import ROOT
from tests.unit.ansible.inventory_support import Inventory


@pytest.fixture
def inventory():
    return Inventory()


@pytest.fixture(scope="module")
def names(load):
    return load("filter_plugins/neon_names.py")


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("firewall_client_network", "firewall_client_networks"),
        ("firewall_clients_network", "firewall_client_networks"),
        ("remote_storage_buckets", "remote_storage_bucket"),
        ("mesh_netwrok", "mesh_network"),
        ("Neon-Zone", "neon_zone"),
        ("safekeeper_nodeid", "safekeeper_node_id"),
        ("firewall_enable", "firewall_enabled"),
    ],
)
def test_a_near_miss_of_a_variable_is_an_error_unless_it_is_declared(names, inventory, typed, meant):
    inventory.hostvars["sk2"][typed] = "x"
    (problem,) = names.misspelled(inventory.groups, inventory.hostvars)
    assert f"{typed} is unknown: did you mean {meant}?" in problem
    inventory.hostvars["sk1"]["neon_foreign_names"] = [typed]
    assert names.misspelled(inventory.groups, inventory.hostvars) == []


@pytest.mark.parametrize(
    ("typed", "meant"), [("proxy", "proxies"), ("safekeeper", "safekeepers"), ("control-planes", "control_plane")]
)
def test_a_near_miss_of_a_group_is_an_error_when_its_hosts_would_be_left_out(names, inventory, typed, meant):
    inventory.groups[typed] = ["ps1"]
    (problem,) = names.misspelled(inventory.groups, inventory.hostvars)
    assert f"group {typed} is unknown: did you mean {meant}?" in problem
    inventory.groups[meant] = ["ps1"]
    assert names.misspelled(inventory.groups, inventory.hostvars) == []


def test_names_of_other_roles_and_our_own_facts_are_no_near_misses(names, inventory):
    foreign = "postgresql_version postgres_user proxy_host proxy_env ssh_port firewall_state cluster_name vault_s3_secret_key"
    inventory.hostvars["sk1"] |= dict.fromkeys([*foreign.split(), "mesh_found", "postgres_installed", "remove_host"])
    inventory.groups |= {"ungrouped": ["sk1"], "storage": ["sk1"], "webservers": ["sk1"]}
    assert names.misspelled(inventory.groups, inventory.hostvars) == []


def test_every_default_is_declared_and_so_known(names):
    defaults = {name for path in ROOT.glob("roles/*/defaults/main.yml") for name in yaml.safe_load(path.read_text()) or ()}
    assert defaults - names.variables() == set()


def test_deprecated_names_get_a_note(names, inventory):
    assert names.deprecated(inventory.groups, inventory.hostvars) == []
    inventory.hostvars["compute1"]["compute_mode"] = "Primary"
    notes = names.deprecated(inventory.groups, inventory.hostvars)
    assert [note.partition(" is deprecated")[0] for note in notes] == ["the variable compute_mode"]


def test_quoted_values_mean_the_same(load, problems, inventory):
    topology = load("module_utils/neon_topology.py")
    inventory.on_one_machine()
    typed = copy.deepcopy(inventory)
    for variables in (*typed.hostvars.values(), *typed.tenants, *typed.tenants[0]["timelines"]):
        variables |= {name: str(value) for name, value in variables.items() if isinstance(value, int)}
    assert problems(typed.groups, typed.hostvars) == []
    assert topology.topology(typed.groups, typed.hostvars) == topology.topology(inventory.groups, inventory.hostvars)


@pytest.mark.parametrize(("value", "allowed"), [("false", False), ("no", False), ("yes", True), (True, True)])
def test_a_quoted_switch_means_what_it_says(problems, inventory, value, allowed):
    inventory.groups["safekeepers"] = ["sk1"]
    inventory.hostvars["broker1"]["neon_allow_few_safekeepers"] = value
    assert (problems(inventory.groups, inventory.hostvars) == []) == allowed


def test_the_firewall_gets_the_addresses_of_names(load, problems, inventory):
    inventory.hostvars["sk2"]["ansible_host"] = "localhost"
    assert problems(inventory.groups, inventory.hostvars) == []
    peers = load("module_utils/neon_topology.py").peers(inventory.groups, inventory.hostvars, "sk1")
    addresses = load("filter_plugins/neon_values.py").addresses
    assert "127.0.0.1" in addresses(peers, load("library/neon_preflight.py").resolve(peers))
    with pytest.raises(AnsibleFilterError, match="set its neon_address"):
        addresses(peers, {"localhost": ["0.0.0.0/0 } accept"]})


def test_no_cluster_goes_on_without_a_mesh_or_tokens_unless_its_inventory_says_so(problems, inventory):
    def subjects(messages):
        return [message.split()[0] for message in messages]

    cluster = inventory.groups, inventory.hostvars
    for variables in inventory.hostvars.values():
        del variables["mesh_network"], variables["cluster_token_secret"]
    assert subjects(problems(*cluster, runs_without_tokens=True)) == ["mesh_network", "cluster_token_secret"]
    for variables in inventory.hostvars.values():
        variables |= {"mesh_network": "", "cluster_tokens": "false"}
    assert problems(*cluster, runs_without_tokens=True) == []
    assert subjects(problems(*cluster)) == ["cluster_token_secret"]


def test_a_first_secret_replaces_the_keys_that_stood_in(load):
    module, tokens = load("library/neon_tokens.py"), load("filter_plugins/neon_tokens.py")
    stand_in, real = tokens.public_keys("1" * 64, 1), tokens.public_keys("2" * 64, 1)
    seen = module.plan({}, stand_in, {}, asked=False, runs=True, open_keys=stand_in)
    assert module.OPEN in module.plan(seen, real, {}, asked=True, runs=True, open_keys=stand_in)
    with pytest.raises(module.TokenError):
        module.plan({module.KEYS: real}, stand_in, {}, asked=False, runs=True, open_keys=stand_in)


@pytest.mark.parametrize(("can_go_back", "error"), [(True, "crash loop"), (False, "health check at unused failed")])
def test_a_crash_loop_ends_the_wait_for_a_new_release(load, monkeypatch, can_go_back, error):
    service = load("library/neon_service.py")
    counts = iter([7, 7, 0, 1, 2])  # the first two are those of the process that is being stopped
    monkeypatch.setattr(service, "run", lambda *_: "")
    monkeypatch.setattr(service, "look", lambda _: service.Seen("", restarts=next(counts, 3)))
    parameters = {"name": "x.service", "wait": False, "forget": [], "status_url": "unused", "status": {}}
    with pytest.raises(service.ServiceError, match=error):
        service.start(
            ["restart"], parameters | {"status_timeout_s": 300 if can_go_back else 2}, "", "new", can_go_back=can_go_back
        )
    assert not can_go_back or next(counts, None) is None


def test_only_data_in_homes_opens_them(load):
    with_homes = load("library/neon_service.py").with_homes
    unit = "[Service]\nReadWritePaths={} /srv/objects\nProtectHome=yes\n"
    assert with_homes(unit.format("/homework")) == unit.format("/homework")
    assert with_homes(unit.format("/home/db/sk")).endswith("ProtectHome=tmpfs\nBindPaths=/home/db/sk\n")


def test_ansible_knows_every_line_of_its_configuration():
    done = subprocess.run(["ansible-config", "validate", "-t", "all"], cwd=ROOT, text=True, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("name", "good", "bad"),
    [
        (
            "mesh_network",
            ["10.213.0.0/16", ""],
            ["10.213.0.1/16", "10.213.0.0", "10.0.0.0/33", "10.0.0.0/8 # ours", "no", False],
        ),
        ("neon_zone", ["DB.test"], ["*.db.test", "db test"]),
        ("remote_storage_endpoint", ["", "http://[::1]:9"], ["s3.example.org"]),
        ("remote_storage_bucket", ["my.bucket-1"], ["s3://bucket", "bucket # ours"]),
        ("firewall_other_ports", ["closed"], ["close"]),
        ("control_plane_oidc_issuer", [None, "https://id.example.org/realms/a"], ["id.example.org", "http://id.example.org"]),
        ("control_plane_oidc_ca_certificate", ["", "-----BEGIN CERTIFICATE-----\nMII\n"], ["/etc/ssl/ca.pem"]),
        ("firewall_client_networks", [[], ["::/0", "192.0.2.1-192.0.2.9"], "192.0.2.1/24, 10.0.0.1"], [None, ["192.0.2.0/33"]]),
        ("neon_projects", [[], [{"name": "shop"}]], [["first"], "[{name: first}]"]),
        ("control_plane_password_key", ["aB" * 32], ["hunter2", "1" * 60]),
    ],
)
def test_a_value_that_no_deployment_could_use_is_named_once(problems, inventory, name, good, bad):
    for value in (*good, *bad):
        for variables in inventory.hostvars.values():
            variables[name] = value
        found = [problem for problem in problems(inventory.groups, inventory.hostvars) if problem.startswith(f"{name} is")]
        assert len(found) == (value in bad), value
        assert not any("hunter2" in problem for problem in found)


def test_a_near_miss_inside_a_project_is_an_error(names, inventory):
    endpoint = {"suspend_after": 60, "pg_settings": {"names": "Postgres's own"}}
    inventory.groups["control_plane"] = ["sk1"]
    inventory.hostvars["sk1"]["neon_projects"] = [
        {"name": "a", "branchs": []},
        {"name": "b", "branches": [{"endpoint": endpoint}]},
    ]
    found = names.misspelled(inventory.groups, inventory.hostvars)
    assert [problem.rpartition(" ")[2] for problem in found] == ["branches?", "suspend_after_s?"]
