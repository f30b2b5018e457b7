"""Several pageserver processes on one host, by ``pageserver_processes``."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.unit.ansible.inventory_support import Inventory


@pytest.fixture
def inventory() -> Inventory:
    made = Inventory()
    made.with_control_plane()
    made.hostvars["ps1"]["pageserver_processes"] = type("Tagged", (int,), {})(3)  # as Ansible hands numbers over
    return made


def test_each_process_is_registered_reachable_and_watched(load, problems, inventory):
    topology, cluster = load("module_utils/neon_topology.py"), (inventory.groups, inventory.hostvars)
    assert problems(*cluster) == []
    nodes = topology.nodes(*cluster)["pageservers"]
    assert [(x["id"], x["port"], x["http_port"]) for x in nodes] == [(1, 6400, 9898), (1001, 6401, 9899), (2001, 6402, 9900)]
    assert topology.units(*cluster, ["ps1"]) == [f"pageserver@{i}.service" for i in (1, 1001, 2001)]
    assert [rule["port"] for rule in topology.firewall_rules(*cluster, "ps1")] == [6400, 6401, 6402, 9898, 9899, 9900]
    assert sorted(topology.machine_ports(*cluster, "ps1")) == ["6400", "6401", "6402", "9898", "9899", "9900"]
    targets = [x["instance"] for x in topology.metrics_targets(*cluster) if x["job"] == "pageserver"]
    assert targets == ["ps1", "ps1:9899", "ps1:9900"]


@pytest.mark.parametrize("count", [0, -1, 33, 2.5, "many", True, None, [2], 10**12])
def test_a_number_that_is_none_is_refused(problems, inventory, count):
    inventory.hostvars["ps1"]["pageserver_processes"] = count
    (said,) = problems(inventory.groups, inventory.hostvars)
    assert said == f"pageserver_processes of ps1 is {count!r}: use a whole number from 1 to 32"


@pytest.mark.parametrize(
    ("variables", "text"),
    [
        ({"pageserver_http_port": 6402}, "pageserver_pg_port of ps1 plus 2 (pageserver_processes) are both 6402"),
        ({"pageserver_http_port": 65534}, "is 65536: choose a lower pageserver_http_port"),
    ],
)
def test_ports_of_further_processes_must_be_free(problems, inventory, variables, text):
    inventory.hostvars["ps1"] |= variables
    (said,) = problems(inventory.groups, inventory.hostvars)
    assert text in said


def test_node_ids_of_further_processes_must_be_free(problems, inventory):
    for group in ("all", "pageservers"):
        inventory.groups[group].append("ps2")
    inventory.hostvars["ps2"] = inventory.hostvars["ps1"] | {"pageserver_node_id": 2001, "pageserver_processes": 1}
    (said,) = problems(inventory.groups, inventory.hostvars)
    assert "gives ps1 the node ID 2001, which ps2 has too" in said


def test_they_need_a_control_plane(problems):
    inventory = Inventory()
    inventory.hostvars["ps1"]["pageserver_processes"] = 2
    (said,) = problems(inventory.groups, inventory.hostvars)
    assert "add a control plane" in said


def test_a_tenant_of_the_inventory_is_found_on_any_process(load):
    nodes = [{"name": "ps1", "id": 1}, {"name": "ps1", "id": 1001}, {"name": "ps2", "id": 2}]
    place = load("library/neon_adoption.py").place
    assert [place(i, nodes) for i in (1001, 2, None)] == [{"pageserver": "ps1", "process": 1}, {"pageserver": "ps2"}, {}]


def test_processes_of_a_host_do_not_replace_each_other(load, monkeypatch):
    removal, drain = load("library/neon_removal.py"), load("library/neon_drain.py")
    nodes = [{"id": i, "host": "10.0.0.1", "http_port": 9898 + i // 1000} for i in (1, 1001)]
    known = {"pageserver": nodes, "safekeeper": [], "compute_host": []}
    assert removal.plan(known, {"pageserver": 1001, "leaving": [1001]}) == ["pageserver"]
    with pytest.raises(removal.TooFew):
        removal.plan(known, {"pageserver": 1, "leaving": [1, 1001]})
    monkeypatch.setattr(drain, "listens", lambda _: True)
    assert not drain.has_others(nodes, 1)
    assert drain.has_others([*nodes, {"id": 2, "host": "10.0.0.2", "http_port": 9898}], 1)


def test_the_cache_of_a_removed_process_goes_and_the_first_one_keeps_its_own(load):
    plan, first = load("library/neon_uninstall.py").plan, Path("/data/pages")
    found = {"pageserver@1.service": [first], "pageserver@1001.service": [first / "node-1001"]}
    assert plan(found, ["pageserver@1001.service"], purge=True, keep=[])[1:] == ([first / "node-1001"], [])
    assert plan(found, ["pageserver@1.service"], purge=True, keep=[])[1:] == ([], [first])
    assert plan(found, ["pageserver@1001.service"], purge=True, keep=[first])[1:] == ([], [first / "node-1001"])


def test_a_changed_number_is_noticed_by_the_units_whether_they_run_or_not(load):
    check = load("library/neon_preflight.py").other_processes
    units = ["proxy.service", *(f"pageserver@{i}.service" for i in (1, 1001, 2001, 7))]

    def faults(*pageservers, partial=False):
        return [f"{fault}: {repair}" for fault, repair in check([*pageservers], units, partial=partial)]

    assert faults([1, 1001, 2001], partial=True) == faults([1, 1001, 2001, 3001]) == faults([1], [1001, 2001]) == []
    assert faults([1, 1001, 2001], [3, 1003], partial=True) == [], "a new host may be deployed alone"
    (fewer,), (more,) = faults([1]), faults([1, 1001, 2001, 3001], partial=True)
    assert "is 1, but it also has the pageservers 1001, 2001: run playbooks/remove_processes.yml" in fewer
    assert "without --tags and --limit" in more


def test_the_control_plane_host_does_not_advise_removing_the_host_of_a_surplus_process(load, monkeypatch):
    preflight = load("library/neon_preflight.py")
    nodes = [
        {"id": i, "host": host, "http_port": 9898} for i, host in ((1, "10.0.0.1"), (1001, "10.0.0.1"), (2001, "10.0.0.2"))
    ]
    api = SimpleNamespace(call=lambda _, path: nodes if path == "/control/v1/node" else [])
    monkeypatch.setattr(preflight, "Api", lambda *_, **__: api)
    monkeypatch.setattr(preflight, "listens", lambda _: True)
    ((fault, _),) = preflight.forgotten("", "", {"pageservers": {"1": "10.0.0.1"}})
    assert "depends on 2001" in fault


def test_a_cache_inside_another_one_is_reported_once(load, tmp_path):
    (tmp_path / "node-1001").mkdir()
    outermost = load("library/neon_uninstall.py").outermost
    assert outermost([tmp_path, tmp_path / "node-1001"]) == [tmp_path]
    assert outermost([tmp_path / "node-1001", tmp_path / "node-2001"]) == [tmp_path / "node-1001"]
