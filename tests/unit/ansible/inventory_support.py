"""An inventory that tests change."""

from typing import Any

TENANT, MAIN, BRANCH = "a" * 32, "b" * 32, "c" * 32


class Inventory:
    """A good cluster of eight hosts, to be spoilt by tests."""

    def __init__(self) -> None:
        members = {
            "storage_broker": ["broker1"],
            "safekeepers": ["sk1", "sk2", "sk3"],
            "pageservers": ["ps1"],
            "computes": ["compute1", "compute2"],
            "object_store": ["store1"],
        }
        self.groups: dict[str, list[str]] = {**members, "all": [host for hosts in members.values() for host in hosts]}
        self.tenants: list[dict[str, Any]] = [
            {
                "id": TENANT,
                "pageserver": "ps1",
                "generation": 1,
                "timelines": [{"id": MAIN, "pg_version": 15}, {"id": BRANCH, "ancestor_timeline_id": MAIN}],
            }
        ]
        self.hostvars: dict[str, dict[str, Any]] = {
            host: {"ansible_host": f"10.0.0.{number}", "neon_tenants": self.tenants, "cluster_token_secret": "0" * 64}
            for number, host in enumerate(self.groups["all"], 1)
        }
        for variables in self.hostvars.values():
            variables |= {"mesh_network": "", "firewall_client_networks": ["198.51.100.0/24"]}
        for number, host in enumerate(self.groups["safekeepers"], 1):
            self.hostvars[host]["safekeeper_node_id"] = number
        self.hostvars["ps1"]["pageserver_node_id"] = 1
        for host, timeline in (("compute1", MAIN), ("compute2", BRANCH)):
            self.hostvars[host] |= {"compute_tenant_id": TENANT, "compute_timeline_id": timeline}

    def with_control_plane(self) -> None:
        """On the broker's host; a proxy of its own, and a compute host that runs endpoints only."""
        self.groups |= {"control_plane": ["broker1"], "proxies": ["proxy1"]}
        for number, (host, group) in enumerate((("proxy1", "proxies"), ("compute3", "computes")), 9):
            self.groups["all"].append(host)
            self.groups[group] = list({**dict.fromkeys(self.groups[group]), host: None})
            self.hostvars[host] = {"ansible_host": f"10.0.0.{number}", "neon_tenants": self.tenants, "mesh_network": ""}
        for variables in self.hostvars.values():
            variables |= {"neon_zone": "db.example.org", "control_plane_password_key": "0" * 64}
            variables["firewall_client_networks"] = ["198.51.100.0/24"]

    def on_one_machine(self) -> None:
        for number, host in enumerate(self.groups["all"]):
            self.hostvars[host] |= {"neon_machine": "one", "neon_address": "127.0.0.1"}
            self.hostvars[host] |= {"safekeeper_pg_port": 5000 + number, "safekeeper_http_port": 6000 + number}
            self.hostvars[host] |= {"compute_pg_port": 7000 + number, "compute_http_port": 8000 + 2 * number}
