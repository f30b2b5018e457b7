"""What an inventory means and what is wrong with it, as pure functions."""

import copy
import re
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from tests.unit.ansible.inventory_support import MAIN, TENANT, Inventory


@pytest.fixture
def topology(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("module_utils/neon_topology.py")


@pytest.fixture
def inventory() -> Inventory:
    return Inventory()


@pytest.fixture
def controlled(inventory: Inventory) -> Inventory:
    inventory.with_control_plane()
    return inventory


def test_a_good_inventory_has_no_problems(problems: Any, inventory: Inventory) -> None:
    assert problems(inventory.groups, inventory.hostvars) == []


def test_an_inventory_must_say_which_clients_it_admits(problems, controlled):
    for variables in controlled.hostvars.values():
        variables.pop("firewall_client_networks", None)
    (problem,) = problems(controlled.groups, controlled.hostvars)
    assert problem.startswith("firewall_client_networks is not set")
    for variables in controlled.hostvars.values():
        variables["firewall_enabled"] = "no"
    assert problems(controlled.groups, controlled.hostvars) == []


def test_services_with_their_addresses(topology: ModuleType, inventory: Inventory) -> None:
    inventory.hostvars["sk2"] |= {"neon_address": "192.0.2.7", "safekeeper_pg_port": 6454}
    found = topology.topology(inventory.groups, inventory.hostvars)
    assert found["broker_endpoint"] == "http://10.0.0.1:50051"
    assert found["object_store_endpoint"] == "http://10.0.0.8:8333"
    assert found["safekeepers"][1] == {"name": "sk2", "id": 2, "host": "192.0.2.7", "pg_port": 6454, "http_port": 7676}
    assert [page["id"] for page in found["pageservers"]] == [1]


def test_without_optional_groups(topology: ModuleType, inventory: Inventory) -> None:
    del inventory.groups["object_store"]
    assert topology.topology(inventory.groups, inventory.hostvars)["object_store_endpoint"] is None


Spoil = Callable[[Inventory], object]
CASES: list[tuple[str, Spoil, str]] = [
    ("no broker", lambda i: i.groups["storage_broker"].clear(), "group storage_broker has no host"),
    ("two stores", lambda i: i.groups["object_store"].append("sk1"), "keep exactly one"),
    (
        "two brokers on one machine",
        lambda i: (i.groups["storage_broker"].append("sk1"), i.hostvars["sk1"].update(neon_machine="broker1")),
        "has broker1 and sk1 on machine broker1: keep one broker per machine",
    ),
    ("even members", lambda i: i.groups["safekeepers"].append("store1"), "use an odd number"),
    ("one member", lambda i: i.groups.update(safekeepers=["sk1"]), "use 3"),
    ("id missing", lambda i: i.hostvars["sk2"].pop("safekeeper_node_id"), "safekeeper_node_id of sk2 is not set"),
    ("id twice", lambda i: i.hostvars["sk2"].update(safekeeper_node_id=1), "safekeeper_node_id is 1 for sk1, sk2"),
    ("id text", lambda i: i.hostvars["sk2"].update(safekeeper_node_id="two"), "safekeeper_node_id of sk2 is 'two'"),
    ("id twice, once quoted", lambda i: i.hostvars["sk2"].update(safekeeper_node_id="1"), "is 1 for sk1, sk2"),
    ("id zero", lambda i: i.hostvars["ps1"].update(pageserver_node_id=0), "pageserver_node_id of ps1 is 0"),
    ("port text", lambda i: i.hostvars["sk3"].update(safekeeper_pg_port="54 54"), "use a number from 1 to 65535"),
    ("switch", lambda i: i.hostvars["sk3"].update(firewall_enabled="flase"), "firewall_enabled of sk3 is 'flase'"),
    ("replica", lambda i: i.hostvars["compute1"].update(compute_mode="Replica"), "only Primary is supported"),
    ("tenant id", lambda i: i.tenants[0].update(id="XY"), "tenant with id 'XY'"),
    ("tenant id unquoted", lambda i: i.tenants[0].update(id=11112222333344445555666677778888), "in quotes"),
    ("tenant nowhere", lambda i: i.tenants[0].update(pageserver="ps9"), "on pageserver 'ps9'"),
    ("tenant twice", lambda i: i.tenants.append(copy.deepcopy(i.tenants[0])), "twice"),
    ("generation", lambda i: i.tenants[0].update(generation=0), "generation 0"),
    ("timeline id", lambda i: i.tenants[0]["timelines"][0].update(id="xyz"), "timeline with id 'xyz'"),
    ("branch first", lambda i: i.tenants[0]["timelines"].reverse(), "list it first"),
    ("no version", lambda i: i.tenants[0]["timelines"][0].pop("pg_version"), "pg_version None"),
    ("unknown branch", lambda i: i.hostvars["compute2"].update(compute_timeline_id="d" * 32), "does not list"),
    ("two writers", lambda i: i.hostvars["compute2"].update(compute_timeline_id=MAIN), "both write to timeline"),
    ("port twice", lambda i: i.hostvars["sk1"].update(safekeeper_http_port=5454), "are both 5454 on machine sk1"),
]


@pytest.mark.parametrize(("spoil", "message"), [case[1:] for case in CASES], ids=[case[0] for case in CASES])
def test_each_mistake_is_named_with_its_repair(problems: Any, inventory: Inventory, spoil: Spoil, message: str) -> None:
    spoil(inventory)
    found = problems(inventory.groups, inventory.hostvars)
    assert any(message in problem for problem in found), found


CONTROLLED: list[tuple[str, Spoil, str]] = [
    ("no control plane", lambda i: i.groups.pop("control_plane"), "group proxies has hosts and group control_plane has none"),
    ("empty key", lambda i: i.hostvars["broker1"].update(control_plane_password_key=""), "password_key is not set"),
    ("no zone", lambda i: i.hostvars["broker1"].pop("neon_zone"), "neon_zone is not set"),
    ("no key", lambda i: i.hostvars["broker1"].pop("control_plane_password_key"), "openssl rand -hex 32"),
    ("few members", lambda i: i.groups.update(safekeepers=["sk1"]), "control_plane needs 3 hosts in group safekeepers"),
    ("config of a tenant", lambda i: i.tenants[0].update(config={"gc_horizon": 1}), "which the control plane would replace"),
    ("port of an endpoint", lambda i: i.hostvars["compute1"].update(compute_pg_port=55501), "which runs endpoints"),
]


@pytest.mark.parametrize(("spoil", "message"), [case[1:] for case in CONTROLLED], ids=[case[0] for case in CONTROLLED])
def test_what_a_control_plane_needs(problems: Any, controlled: Inventory, spoil: Spoil, message: str) -> None:
    assert problems(controlled.groups, controlled.hostvars) == []
    spoil(controlled)
    found = problems(controlled.groups, controlled.hostvars)
    assert any(message in problem for problem in found), found


def test_the_control_plane_hears_of_all_nodes(topology: ModuleType, controlled: Inventory) -> None:
    controlled.hostvars["sk2"]["safekeeper_availability_zone"] = "b"
    controlled.hostvars["compute3"].update(postgres_offered=[17], postgres_host_size={"cores": "32"})
    found = topology.nodes(controlled.groups, controlled.hostvars)
    assert found["safekeepers"][1] == {"id": 2, "host": "10.0.0.3", "port": 5454, "http_port": 7676, "zone": "b"}
    assert found["pageservers"] == [
        {"id": 1, "host": "10.0.0.5", "port": 6400, "http_host": "10.0.0.5", "http_port": 9898, "zone": "default"}
    ]
    assert found["compute_hosts"] == [
        {"id": "compute3", "url": "http://10.0.0.10:3079", "pg_versions": [17], "cores": 32, "zone": "default"}
    ]
    fixed = [compute["name"] for compute in topology.topology(controlled.groups, controlled.hostvars)["computes"]]
    assert fixed == ["compute1", "compute2"]


def test_computes_of_one_machine_share_an_agent(topology: ModuleType, controlled: Inventory) -> None:
    for host in ("compute1", "compute2"):
        controlled.hostvars[host]["neon_machine"] = "one"
    assert topology.compute_agents(controlled.groups, controlled.hostvars) == ["compute1", "compute3"]
    del controlled.groups["control_plane"]
    assert topology.compute_agents(controlled.groups, controlled.hostvars) == []


def test_one_machine_may_hold_everything_when_ports_differ(topology: ModuleType, problems: Any, inventory: Inventory) -> None:
    inventory.on_one_machine()
    assert problems(inventory.groups, inventory.hostvars) == []
    # the control node, listed first and said to be the machine, too, as variables of all hosts would do
    inventory.groups["all"].insert(0, "localhost")
    inventory.hostvars["localhost"] = {"neon_machine": "one"}
    leaders = [h for h in inventory.groups["all"] if topology.machine_of(inventory.groups, inventory.hostvars, h)["leader"]]
    assert leaders == ["broker1"]
    assert "computes" in topology.machine_of(inventory.groups, inventory.hostvars, "sk1")["runs"]
    assert not any(open_to(topology, inventory, "sk1").values())  # it talks to itself over loopback


def open_to(topology: ModuleType, inventory: Inventory, host: str) -> dict[int | str, set[str]]:
    rules = topology.firewall_rules(inventory.groups, inventory.hostvars, host)
    return {rule["port"]: set(rule["sources"]) for rule in rules}


def test_each_port_is_open_to_exactly_those_who_use_it(topology: ModuleType, inventory: Inventory) -> None:
    ip = {host: inventory.hostvars[host]["ansible_host"] for host in inventory.groups["all"]}
    others = {ip["sk1"], ip["sk2"], ip["sk3"]} - {ip["sk1"]}
    assert open_to(topology, inventory, "sk1") == {
        5454: others | {ip["ps1"], ip["compute1"], ip["compute2"]},
        7676: others | {ip["ps1"]},
    }
    assert open_to(topology, inventory, "ps1") == {6400: others | {ip["sk1"], ip["compute1"], ip["compute2"]}, 9898: set()}
    assert open_to(topology, inventory, "store1") == {8333: {ip["sk1"], ip["sk2"], ip["sk3"], ip["ps1"]}}
    assert open_to(topology, inventory, "compute1") == {
        3080: set(),
        3078: {ip[name] for name in ("broker1", "sk1", "sk2", "sk3", "ps1", "store1")},
    }


def test_endpoints_are_reached_through_proxies(topology: ModuleType, controlled: Inventory) -> None:
    ip = {host: controlled.hostvars[host]["ansible_host"] for host in controlled.groups["all"]}
    assert open_to(topology, controlled, "compute3") == {
        3080: set(),
        3078: {ip[name] for name in ("broker1", "sk1", "sk2", "sk3", "ps1", "store1")},
        3079: {ip["broker1"], ip["sk1"], ip["sk2"], ip["sk3"]},
        "55500-64500": {ip["proxy1"], ip["broker1"]},
    }
    assert open_to(topology, controlled, "broker1")[1234] == {ip["ps1"], ip["proxy1"]}
    assert ip["broker1"] in open_to(topology, controlled, "ps1")[9898]
    assert topology.client_ports(controlled.groups, controlled.hostvars, "proxy1") == [443, 5432]
    assert topology.client_ports(controlled.groups, controlled.hostvars, "compute1") == [55433]
    assert topology.client_ports(controlled.groups, controlled.hostvars, "compute3") == []


def test_monitoring_reads_http_and_nothing_else(topology: ModuleType, inventory: Inventory) -> None:
    inventory.groups["monitoring"] = ["watch1"]
    inventory.groups["all"].append("watch1")
    inventory.hostvars["watch1"] = {"ansible_host": "10.0.0.99"}
    ports = {
        port
        for host in inventory.groups["all"]
        for port, sources in open_to(topology, inventory, host).items()
        if "10.0.0.99" in sources
    }
    assert ports == {50051, 7676, 9898, 3080, 9100}
    targets = topology.metrics_targets(inventory.groups, inventory.hostvars)
    assert {int(target["netloc"].rpartition(":")[2]) for target in targets} == ports
    machines = [target["instance"] for target in targets if target["job"] == "node"]
    assert sorted(machines) == sorted({*inventory.groups["all"]} - {"watch1"})
    assert topology.units(inventory.groups, inventory.hostvars, ["watch1"]) == ["prometheus.service"]
    assert "prometheus-node-exporter.service" in topology.units(inventory.groups, inventory.hostvars, ["ps1"])


def test_comments_fit_nftables(topology: ModuleType, inventory: Inventory) -> None:
    for host in inventory.groups["all"]:
        for rule in topology.firewall_rules(inventory.groups, inventory.hostvars, host):
            assert len(rule["comment"]) < 128


def test_no_task_repeats_the_default_of_a_role(topology: ModuleType) -> None:
    root = Path(topology.__file__ or "").parents[1]
    files = [root / "site.yml", *root.glob("playbooks/*.yml"), *root.glob("roles/**/*.yml"), *root.glob("roles/**/*.j2")]
    literals = {found for file in files for found in re.findall(r"(\w+) \| default\((\d+|true|'[^']+')[,)]", file.read_text())}
    assert {name for name, _ in literals} & topology.defaults().keys() == set()
    assert topology.setting({"a": {}}, "a", "safekeeper_pg_port") == 5454


def test_the_table_of_ports_is_what_the_firewall_opens(topology: ModuleType) -> None:
    """One host in each group, and the rows that their rules come to."""
    groups = {group: [group] for group in (*topology.ROLES, "monitoring")}
    groups["all"] = list(groups)
    hostvars = {host: {"mesh_network": "10.213.0.0/16", "compute_tenant_id": TENANT} for host in groups["all"]}
    found: dict[tuple[Any, str, str], list[str]] = {}  # who listens, by port, those who may connect, and network
    for host in groups["all"]:
        for port in topology.client_ports(groups, hostvars, host):
            found.setdefault((port, "clients", "outside"), []).append(host)
        for rule in topology.firewall_rules(groups, hostvars, host):
            found.setdefault((rule["port"], rule["comment"].partition(" from ")[2], "mesh"), []).append(host)
    rows = [f"| {topology.defaults()['mesh_port']}, UDP | all | any address | outside |"]
    for (port, users, network), hosts in sorted(found.items(), key=lambda row: row[0][2], reverse=True):
        rows.append(f"| {port} | {'all' if len(hosts) == len(topology.ROLES) else ', '.join(hosts)} | {users} | {network} |")
    document = (Path(topology.__file__ or "").parents[1] / "docs/operate/security.md").read_text().splitlines()
    assert [line for line in document if line.startswith("| ") and line[2].isdigit()] == rows, "\n".join(rows)


@pytest.mark.parametrize("mesh_network", ["", "10.213.0.0/16"])
def test_three_servers_that_each_run_everything(topology: ModuleType, problems: Any, mesh_network: str) -> None:
    hosts = ["db1", "db2", "db3"]
    groups = dict.fromkeys(
        ("all", "storage_broker", "safekeepers", "pageservers", "computes", "control_plane", "proxies"), hosts
    )
    shared = {"mesh_network": mesh_network, "neon_zone": "db.example.org", "control_plane_password_key": "0" * 64}
    shared["firewall_client_networks"] = ["198.51.100.0/24"]
    hostvars = {
        host: shared | {"ansible_host": f"192.0.2.{number}", "safekeeper_node_id": number, "pageserver_node_id": number}
        for number, host in enumerate(hosts, 1)
    }
    assert problems(groups, hostvars) == []
    found = topology.topology(groups, hostvars)
    addresses = {host: topology.address(hostvars, host) for host in hosts}
    assert found["broker_endpoint"] == ",".join(f"http://{address}:50051" for address in addresses.values())
    for kind in ("safekeepers", "pageservers", "compute_agents", "control_planes", "proxies"):
        assert [service["name"] for service in found[kind]] == hosts
    targets = topology.metrics_targets(groups, hostvars)
    assert [target["instance"] for target in targets if target["job"] == "storage_broker"] == hosts
    for host in hosts:
        others = sorted(address for name, address in addresses.items() if name != host)
        rules = {rule["port"]: rule["sources"] for rule in topology.firewall_rules(groups, hostvars, host) if rule["sources"]}
        assert rules == dict.fromkeys((50051, 5454, 7676, 6400, 9898, 1234, 3078, 3079, "55500-64500", 7001), others)
        assert topology.client_ports(groups, hostvars, host) == [443, 5432]
        assert len(set(topology.units(groups, hostvars, [host]))) == 6
