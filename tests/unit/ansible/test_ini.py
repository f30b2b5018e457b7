"""An INI inventory, parsed by Ansible, configures the same cluster as its YAML twin. No host is connected to."""

import base64
import json
import re
import subprocess

import pytest
import yaml

from tests.unit.ansible.conftest import ROOT

KEY = "a" * 64
GROUPS = ("storage_broker", "safekeepers", "pageservers", "computes", "control_plane", "proxies", "monitoring")
INI = f"""
[servers]
db1 ansible_host=192.0.2.1 safekeeper_node_id=1 pageserver_node_id='"1"' firewall_enabled=yes mesh_port="51821"
db2 ansible_host=192.0.2.2 safekeeper_node_id="2" pageserver_node_id=2 firewall_enabled=no monitoring_enabled=true
db3 ansible_host=192.0.2.3 safekeeper_node_id='"3"' pageserver_node_id=3 pageserver_recovery_drill=on

[all:vars]
neon_zone=db.example.org
control_plane_password_key={KEY}
mesh_network=10.213.0.0/16
firewall_enabled=false
monitoring_enabled=no
pageserver_recovery_drill="false"
neon_allow_few_safekeepers=no
storage_broker_port="50052"
safekeeper_pg_port='5460'
pageserver_pg_port="6401"
proxy_pg_port="6432"
proxy_http_port="7002"
compute_agent_max_running="0"
cluster_token_epoch="2"
remote_storage_endpoint=http://192.0.2.9:9000
firewall_client_networks=198.51.100.0/24, 203.0.113.0/24
firewall_extra_rules=tcp dport {{ 80, 8080 }} accept
monitoring_alertmanagers=192.0.2.8:9093
control_plane_preload_libraries=pg_cron,pg_stat_statements
control_plane_allowed_extensions=hstore
safekeeper_extra_args=--heartbeat-timeout 10s
proxy_extra_args=--log-format json
postgres_extra_packages=postgresql-15-cron, postgresql-15-postgis-3
neon_foreign_names=mesh_networks
mesh_networks=of another role
"""
SHARED = {
    "neon_zone": "db.example.org",
    "control_plane_password_key": KEY,
    "mesh_network": "10.213.0.0/16",
    "firewall_enabled": False,
    "monitoring_enabled": False,
    "pageserver_recovery_drill": False,
    "storage_broker_port": 50052,
    "safekeeper_pg_port": 5460,
    "pageserver_pg_port": 6401,
    "proxy_pg_port": 6432,
    "proxy_http_port": 7002,
    "compute_agent_max_running": 0,
    "cluster_token_epoch": 2,
    "remote_storage_endpoint": "http://192.0.2.9:9000",
    "firewall_client_networks": ["198.51.100.0/24", "203.0.113.0/24"],
    "firewall_extra_rules": ["tcp dport { 80, 8080 } accept"],
    "monitoring_alertmanagers": ["192.0.2.8:9093"],
    "control_plane_preload_libraries": ["pg_cron", "pg_stat_statements"],
    "control_plane_allowed_extensions": ["hstore"],
    "safekeeper_extra_args": ["--heartbeat-timeout", "10s"],
    "proxy_extra_args": ["--log-format", "json"],
    "postgres_extra_packages": ["postgresql-15-cron", "postgresql-15-postgis-3"],
}
OWN = {
    1: {"firewall_enabled": True, "mesh_port": 51821},
    2: {"monitoring_enabled": True},
    3: {"pageserver_recovery_drill": True},
}


def read(path):
    return yaml.safe_load((ROOT / path).read_text())


def condition(role):
    """Under which site.yml runs a role."""
    return next(entry["when"] for play in read("site.yml") for entry in play.get("roles", []) if entry["role"] == role)


def questions():
    """What the playbooks make of the variables, by their own expressions."""
    drill = next(task["when"] for task in read("roles/pageserver/tasks/main.yml") if "recovery_drill" in str(task.get("when")))
    tasks = read("roles/postgres/tasks/install.yml")
    return {
        "problems": "{{ groups | neon_misspelled(hostvars) + groups | neon_problems(hostvars) }}",
        "switches": [f"{{{{ {when} }}}}" for when in (condition("firewall"), condition("monitoring"), drill)],
        "topology": "{{ cluster_topology }}",
        "mesh": "{{ groups | neon_mesh(hostvars, inventory_hostname) }}",
        "keys": "{{ cluster_token_secret | neon_public_keys(cluster_token_epoch) }}",
        "packages": next(found for task in tasks for found in re.findall(r"{{[^{}]*postgres_extra_packages.*?}}", str(task))),
        "pageserver": "{{ __pageserver_files }}",
        **{role: f"{{{{ __{role}_arguments }}}}" for role in ("safekeeper", "control_plane", "proxy", "compute_agent")},
        "firewall": f"{{{{ lookup('template', '{ROOT}/roles/firewall/templates/neon.nft.j2') }}}}",
        "monitoring": f"{{{{ lookup('template', '{ROOT}/roles/monitoring/templates/prometheus.yml.j2') }}}}",
    }


def evaluate(inventory, asked):
    """The answers of each host. Roles are imported for their variables: none of their tasks runs."""
    roles = ("pageserver", "safekeeper", "control_plane", "proxy", "compute_agent", "firewall", "monitoring", "postgres")
    asked = {"asked": asked, "switches": {"switches": asked["switches"]}}
    # The first host answers everything, the others only what differs between hosts: each answer takes a second.
    asked["answer"] = "{{ asked if inventory_hostname == 'db1' else switches }}"
    play = {
        "hosts": "all",
        "gather_facts": False,
        "vars": asked
        | {
            "neon_services_release_dir": "/opt/neon/r",
            "postgres_version": 15,
            "ansible_ssh_executable": "false",
        },
        "roles": [{"role": role, "when": False, "tags": ["never"]} for role in roles],
        "tasks": [{"debug": {"msg": "ANSWER {{ inventory_hostname }} {{ answer | to_json | b64encode }}"}}],
    }
    playbook = inventory.with_name("evaluate.yml")
    playbook.write_text(yaml.safe_dump([play]))
    done = subprocess.run(
        ["ansible-playbook", "-i", inventory, playbook], cwd=ROOT, text=True, capture_output=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return {host: json.loads(base64.b64decode(text)) for host, text in re.findall(r"ANSWER (\w+) ([\w+/=]+)", done.stdout)}


@pytest.mark.long
def test_ini_means_what_yaml_does(tmp_path):
    (tmp_path / "hosts.ini").write_text(INI + "".join(f"[{group}:children]\nservers\n" for group in GROUPS))
    hosts = {
        f"db{n}": {"ansible_host": f"192.0.2.{n}", "safekeeper_node_id": n, "pageserver_node_id": n} | own
        for n, own in OWN.items()
    }
    (tmp_path / "hosts.yml").write_text(json.dumps({"all": {"vars": SHARED}} | {group: {"hosts": hosts} for group in GROUPS}))
    typed, native = (evaluate(tmp_path / name, questions()) for name in ("hosts.ini", "hosts.yml"))
    assert [typed[host]["switches"] for host in hosts] == [[True, False, False], [False, True, False], [False, False, True]]
    assert typed["db1"]["problems"] == []
    for question in questions():
        assert typed["db1"][question] == native["db1"][question], question


@pytest.mark.parametrize("switch", ["firewall_enabled", "safekeeper_keep_quorum"])
@pytest.mark.parametrize("value", ["y", "t", "flase", ""])
def test_a_switch_that_a_condition_would_take_for_false_is_refused(problems, switch, value):
    assert problems({"all": ["db1"]}, {"db1": {switch: value}}) == [f"{switch} of db1 is {value!r}: use true or false"]
