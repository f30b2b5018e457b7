"""The WireGuard network between hosts: who is in it, at which address, and what each host's configuration says."""

import os
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from tests.harness.waiting import wait_until

NETWORK = "10.213.0.0/16"
KEY, OTHER_KEY = f"{'K2' * 21}K=", f"{'K3' * 21}K="


@pytest.fixture(scope="module")
def topology(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("module_utils/neon_topology.py")


@pytest.fixture(scope="module")
def module(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("library/neon_mesh.py")


@pytest.fixture
def groups() -> dict[str, list[str]]:
    return {
        "all": ["localhost", "sk1", "sk2", "ps1", "watch1"],
        "safekeepers": ["sk1", "sk2"],
        "pageservers": ["ps1"],
        "monitoring": ["watch1"],
    }


@pytest.fixture
def hostvars(groups: dict[str, list[str]]) -> dict[str, dict[str, Any]]:
    return {
        host: {"ansible_host": f"192.0.2.{number}", "mesh_network": NETWORK, "mesh_found": {"public_key": f"key of {host}"}}
        for number, host in enumerate(groups["all"])
    }


def test_a_new_host_changes_no_address(topology: ModuleType, groups: Any, hostvars: Any) -> None:
    before = {host: topology.address(hostvars, host) for host in groups["all"]}
    assert len(set(before.values())) == len(before)
    hostvars["sk0"] = {"ansible_host": "192.0.2.77", "mesh_network": NETWORK}
    groups["all"].insert(0, "sk0")
    assert {host: topology.address(hostvars, host) for host in before} == before


def test_everybody_knows_all_others(topology: ModuleType, groups: Any, hostvars: Any) -> None:
    found = topology.mesh(groups, hostvars, "sk1")
    assert found["address"] == f"{topology.address(hostvars, 'sk1')}/16"
    assert [(peer["name"], peer["endpoint"]) for peer in found["peers"]] == [
        ("sk2", "192.0.2.2:51820"),
        ("ps1", "192.0.2.3:51820"),
        ("watch1", "192.0.2.4:51820"),
    ]
    assert topology.mesh_sources(groups, hostvars, "sk1") == ["192.0.2.2", "192.0.2.3", "192.0.2.4"]
    assert topology.mesh(groups, hostvars, "localhost") == {}  # it serves nothing


def test_one_place_for_each_machine(topology: ModuleType, groups: Any, hostvars: Any) -> None:
    for host in ("sk2", "ps1"):
        hostvars[host]["neon_machine"] = "both"
    assert topology.address(hostvars, "sk2") == topology.address(hostvars, "ps1")
    assert topology.mesh(groups, hostvars, "ps1") == {}
    assert [peer["name"] for peer in topology.mesh(groups, hostvars, "sk2")["peers"]] == ["sk1", "watch1"]


def test_services_are_open_to_the_mesh_only(topology: ModuleType, groups: Any, hostvars: Any) -> None:
    sources = {rule["port"]: rule["sources"] for rule in topology.firewall_rules(groups, hostvars, "sk1")}
    assert set(sources[5454]) == {topology.address(hostvars, host) for host in ("sk2", "ps1")}


@pytest.mark.parametrize(
    ("host", "variables", "message"),
    [
        ("sk1", {"mesh_network": ""}, "set one for all hosts"),
        ("sk1", {"mesh_address": "10.9.9.9"}, "use one in mesh_network"),
        ("sk1", {"mesh_address": "10.213.0.5"}, "sk1 and sk2 both have 10.213.0.5"),
    ],
)
def test_mistakes(problems: Any, groups: Any, hostvars: Any, host: str, variables: Any, message: str) -> None:
    hostvars["sk2"]["mesh_address"] = "10.213.0.5"
    hostvars[host] |= variables
    assert [message in problem for problem in problems(groups, hostvars)].count(True) == 1


def test_several_machines_decide_whether_they_have_a_mesh(problems: Any, groups: Any, hostvars: Any) -> None:
    def asks() -> bool:
        return any("mesh_network is not set" in problem for problem in problems(groups, hostvars))

    for variables in hostvars.values():
        del variables["mesh_network"]
    assert asks()
    for variables in hostvars.values():
        variables["neon_machine"] = "the only one"
    assert not asks()
    for variables in hostvars.values():
        variables |= {"mesh_network": "", "neon_machine": None}
    assert not asks()


def test_no_network_at_all(topology: ModuleType, hostvars: Any) -> None:
    hostvars["sk1"]["mesh_network"] = "10.213.0.1/16"
    with pytest.raises(ValueError, match=r"mesh_network is '10\.213\.0\.1/16'.*host bits set"):
        topology.address(hostvars, "sk1")


def test_peers_come_with_their_key_and_keep_it(module: ModuleType) -> None:
    new = {"name": "sk2", "address": "10.213.0.2", "endpoint": "192.0.2.2:51820", "public_key": None}
    first = module.render("secret", "10.213.0.1/16", 51820, [new], {})
    assert "[Peer]" not in first  # nobody knows its key yet
    second = module.render("secret", "10.213.0.1/16", 51820, [{**new, "public_key": KEY}], module.keys(first))
    assert module.keys(second) == {"10.213.0.2": KEY}
    away = module.render("secret", "10.213.0.1/16", 51820, [new], module.keys(second))
    assert away == second  # a host that was not reached stays a peer
    again = module.render("secret", "10.213.0.1/16", 51820, [{**new, "public_key": OTHER_KEY}], module.keys(second))
    assert module.keys(again) == {"10.213.0.2": OTHER_KEY}  # it was made anew
    assert module.render("secret", "10.213.0.1/16", 51820, [], module.keys(second)) == first


def test_a_host_that_was_taken_over_gives_no_orders_to_the_others(module: ModuleType) -> None:
    peer = {"name": "sk2", "address": "10.213.0.2", "endpoint": "192.0.2.2:51820"}
    for answer in (f"{KEY}\n[Interface]\nPostUp = reboot", f"{KEY}\nAllowedIPs = 10.213.0.0/16", f"{KEY}\n"):
        with pytest.raises(ValueError, match="sk2 reports an invalid public key"):
            module.render("secret", "10.213.0.1/16", 51820, [{**peer, "public_key": answer}], {})


def test_a_copied_machine_is_named(module: ModuleType) -> None:
    peers = [
        {"name": name, "address": f"10.213.0.{name[-1]}", "endpoint": "192.0.2.2:1", "public_key": KEY}
        for name in ("sk2", "sk3")
    ]
    with pytest.raises(ValueError, match="sk2 and sk3 have the same key"):
        module.render("secret", "10.213.0.1/16", 51820, peers, {})


def test_an_unknown_name_keeps_no_peer_out_and_is_tried_again(module: ModuleType, tmp_path: Path) -> None:
    endpoints = {KEY: "late.invalid:1", OTHER_KEY: "known.invalid:1", f"{'K4' * 21}K=": "[2001:db8::4]:1"}
    peers = [
        {"name": f"sk{number}", "address": f"10.213.0.{number}", "endpoint": endpoint, "public_key": key}
        for number, (key, endpoint) in enumerate(endpoints.items(), 2)
    ]
    config = module.render("secret", "10.213.0.1/16", 51820, peers, {})
    assert [line for line in config.splitlines() if line.startswith("Endpoint")] == ["Endpoint = [2001:db8::4]:1"]
    assert list(module.keys(config).values()) == list(endpoints)
    # in the place of wg: it fails for the late name once, and notes what it sets
    wg = '#!/bin/sh\n[ $1 = set ] || exit 0\n[ $6 = late.invalid:1 ] && mkdir tried 2>/dev/null && exit 1\necho "$4 $6" >>set\n'
    for name, text in {"wg": wg, "conf": config, "names": module.NAMES, "set": ""}.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "wg").chmod(0o755)
    environment = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    with subprocess.Popen(["sh", "names", "conf"], cwd=tmp_path, env=environment, start_new_session=True) as names:
        try:
            expected = {f"{key} {endpoints[key]}" for key in (KEY, OTHER_KEY)}
            wait_until(lambda: set((tmp_path / "set").read_text().splitlines()) == expected, "both names")
        finally:
            os.killpg(names.pid, signal.SIGKILL)
    assert (tmp_path / "tried").exists()
