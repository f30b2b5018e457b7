"""What is wrong with an inventory, and the filters that read the cluster from it.

Invariant: pure functions of the groups and host variables. Each problem names the variable, its value and the repair.
"""

import ipaddress
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any

import ansible.module_utils
from ansible.module_utils.parsing.convert_bool import boolean

# Ansible itself looks there for modules only.
ansible.module_utils.__path__.append(str(Path(__file__).resolve().parents[1] / "module_utils"))

from ansible.module_utils import neon_formats  # noqa: E402
from ansible.module_utils import neon_topology as cluster  # noqa: E402
from ansible.module_utils.neon_bucket_settings import problems as bucket_problems  # noqa: E402
from ansible.module_utils.neon_hostvars import caching_hostvars  # noqa: E402
from ansible.module_utils.neon_topology import Groups, HostVars  # noqa: E402

_PORTS = [name for name in cluster.defaults() if name.endswith("_port")]
_ID = re.compile(r"[0-9a-f]{32}")
_SWITCHES = (
    "firewall_enabled",
    "monitoring_enabled",
    "cluster_tokens",
    "cluster_require_encrypted_disks",
    "neon_allow_few_safekeepers",
    "safekeeper_keep_quorum",
    "pageserver_recovery_drill",
    "remote_storage_take_over",
)
# Not "y" and "t": modules take them for true, and the filter ``bool`` for false.
_TRUTH_VALUES = ("true", "yes", "on", "1", "false", "no", "off", "0", "n", "f")


def _is_id(value: Any) -> bool:
    """Whether it is an id, and text: without quotes YAML takes an id of digits only for a number."""
    return isinstance(value, str) and _ID.fullmatch(value) is not None


def problems(groups: Groups, hostvars: HostVars, runs_without_tokens: bool = False) -> list[str]:
    """What is wrong with the inventory: each message names the variable, its value and the repair.

    A cluster that ``runs_without_tokens`` needs no secret for them if the inventory turns them off.
    """
    if unreadable := list(dict.fromkeys(_type_problems(groups, hostvars))):
        return unreadable
    return [
        *_undecided_mesh(groups, hostvars),
        *_mesh_problems(groups, hostvars),
        *_group_problems(groups, hostvars),
        *_identity_problems(groups, hostvars, "safekeepers", "safekeeper_node_id"),
        *_identity_problems(groups, hostvars, "pageservers", "pageserver_node_id"),
        *_process_problems(groups, hostvars),
        *_sharing_problems(groups, hostvars),
        *_tenant_problems(groups, hostvars),
        *_control_plane_problems(groups, hostvars),
        *_floating_address_problems(groups, hostvars),
        *_balancer_problems(groups, hostvars),
        *_undecided_clients(groups, hostvars),
        *bucket_problems(groups, hostvars),
        *_token_problems(groups, hostvars, optional=runs_without_tokens),
    ]


def _type_problems(groups: Groups, hostvars: HostVars) -> Iterator[str]:
    """Ansible would take a mistyped switch for false, and then skip the role that checks it."""
    for host in groups.get("all", []):
        if host in _serving(groups):
            yield from neon_formats.problems(hostvars[host])
        for name in (name for name in _SWITCHES if name in hostvars[host]):
            if str(hostvars[host][name]).lower() not in _TRUTH_VALUES:
                yield f"{name} of {host} is {hostvars[host][name]!r}: use true or false"
        for name in (name for name in _PORTS if name in hostvars[host]):
            if not isinstance(port := cluster.setting(hostvars, host, name), int) or not 0 < port < 65536:
                yield f"{name} of {host} is {port!r}: use a number from 1 to 65535"


def _group_problems(groups: Groups, hostvars: HostVars) -> Iterator[str]:
    for group, least in (("storage_broker", 1), ("safekeepers", 1), ("pageservers", 1)):
        if len(groups.get(group, [])) < least:
            yield f"group {group} has no host: add one to it, a cluster needs {group.replace('_', ' ')}"
    if len(stores := groups.get("object_store", [])) > 1:
        yield f"group object_store has {len(stores)} hosts ({', '.join(stores)}): keep exactly one"
    brokers: dict[str, str] = {}
    for host in groups.get("storage_broker", []):
        machine = cluster.machine(hostvars, host)
        if brokers.setdefault(machine, host) != host:  # they would share one systemd unit
            yield f"group storage_broker has {brokers[machine]} and {host} on machine {machine}: keep one broker per machine"
    members = groups.get("safekeepers", [])
    any_host = next(iter(groups.get("all", [])), None)
    few_allowed = any_host is not None and boolean(hostvars[any_host].get("neon_allow_few_safekeepers", False))
    if members and len(members) < 3 and not few_allowed:
        yield (
            f"group safekeepers has {len(members)} host(s): use 3, so that losing one loses nothing, "
            "or set neon_allow_few_safekeepers: true for a throw-away cluster"
        )
    if members and len(members) % 2 == 0 and not groups.get("control_plane"):  # which chooses three for each timeline
        yield f"group safekeepers has {len(members)} hosts: use an odd number, one host fewer tolerates as many failures"


def _identity_problems(groups: Groups, hostvars: HostVars, group: str, variable: str) -> Iterator[str]:
    values = {host: cluster.setting(hostvars, host, variable) for host in groups.get(group, [])}
    for host, value in values.items():
        if value is None:
            yield f"{variable} of {host} is not set: give it a number that no other host of {group} has or ever had"
        elif not isinstance(value, int) or isinstance(value, bool) or value < 1:
            yield f"{variable} of {host} is {value!r}: use a whole number from 1"
    counts = Counter(value for value in values.values() if value is not None)
    for value, count in counts.items():
        if count > 1:
            owners = ", ".join(host for host, other in values.items() if other == value)
            yield f"{variable} is {value} for {owners}: a node ID belongs to one host, give the others new numbers"


def _process_problems(groups: Groups, hostvars: HostVars) -> Iterator[str]:
    hosts = groups.get("pageservers", [])
    owners = {str(cluster.setting(hostvars, host, "pageserver_node_id")): host for host in hosts}
    for host in hosts:
        count = cluster.number(cluster.given(hostvars[host], "pageserver_processes"))
        if not cluster.is_whole(count) or not 1 <= count <= cluster.PROCESSES_MAX:
            yield f"pageserver_processes of {host} is {count!r}: use a whole number from 1 to {cluster.PROCESSES_MAX}"
        elif count > 1 and not groups.get("control_plane"):
            yield f"pageserver_processes of {host} is {count}: use 1, or add a control plane, which spreads tenants over them"
        for node in cluster.pageservers_of(hostvars, host)[1:]:
            if (owner := owners.setdefault(str(node["id"]), host)) != host:
                yield (
                    f"pageserver_processes gives {host} the node ID {node['id']}, which {owner} has too: further processes "
                    f"count up from pageserver_node_id in steps of {cluster.PROCESS_ID_STEP}, so use fewer, or another ID for a "
                    "new host"
                )


def _serving(groups: Groups) -> list[str]:
    return [host for host in groups.get("all", []) if any(host in groups.get(role, []) for role in cluster.GROUPS)]


def _undecided_mesh(groups: Groups, hostvars: HostVars) -> Iterator[str]:
    serving = _serving(groups)
    several = len({cluster.machine(hostvars, host) for host in serving}) > 1
    if several and all(hostvars[host].get("mesh_network") is None for host in serving):
        yield (
            "mesh_network is not set: choose a private IPv4 network that nothing else uses, such as 10.213.0.0/16, in "
            "which traffic between hosts is encrypted, or '' for a cluster without a mesh (docs/operate/mesh.md)"
        )


def _undecided_clients(groups: Groups, hostvars: HostVars) -> Iterator[str]:
    def is_undecided(host: str) -> bool:
        has_firewall = boolean(cluster.given(hostvars[host], "firewall_enabled"), strict=False)
        is_set = "firewall_client_networks" in hostvars[host]
        return has_firewall and not is_set and bool(cluster.client_ports(groups, hostvars, host))

    if any(map(is_undecided, _serving(groups))):
        yield (
            "firewall_client_networks is not set: list the networks from which clients may connect, such as "
            "[198.51.100.0/24], or ['0.0.0.0/0', '::/0'] to admit every address"
        )


def _mesh_problems(groups: Groups, hostvars: HostVars) -> Iterator[str]:
    networks = {hostvars[host].get("mesh_network") for host in _serving(groups)}
    if len(networks) > 1:
        found = " and ".join(sorted(map(repr, networks)))
        yield f"mesh_network is {found}: set one for all hosts, as those in the mesh do not reach the others"
        return
    owners: dict[str, str] = {}
    for member, host in cluster.mesh_members(groups, hostvars).items():
        mine, network = cluster.address(hostvars, host), hostvars[host]["mesh_network"]
        if ipaddress.ip_address(mine) not in ipaddress.ip_network(network):
            yield f"mesh_address of {host} is {mine}: use one in mesh_network, {network}"
        if mine in owners:
            yield f"{owners[mine]} and {member} both have {mine} in the mesh: give the newer one another in {network}"
        owners[mine] = member


def _sharing_problems(groups: Groups, hostvars: HostVars) -> Iterator[str]:
    taken: dict[tuple[str, int], str] = {}
    for host, variable in cluster.listening(groups):
        for process, port in enumerate(cluster.ports(hostvars, host, variable)):
            where = (cluster.machine(hostvars, host), int(port))
            mine = f"{variable} of {host}" + (f" plus {process} (pageserver_processes)" if process else "")
            if where in taken:
                yield f"{mine} and {taken[where]} are both {port} on machine {where[0]}: give each its own port"
            elif port > 65535:
                yield f"{mine} is {port}: choose a lower {variable}"
            taken[where] = mine
    for host in cluster.compute_agents(groups, hostvars):
        first, agent = (int(cluster.setting(hostvars, host, f"compute_agent_{name}_port")) for name in ("first", "http"))
        for (where_machine, port), owner in taken.items():
            if where_machine == cluster.machine(hostvars, host) and (
                port == agent or first <= port <= first + cluster.ENDPOINT_PORTS
            ):
                yield (
                    f"{owner} is {port} on machine {where_machine}, which runs endpoints: they take ports from "
                    f"compute_agent_first_port ({first}) on, and compute_agent_http_port is {agent}. Choose others"
                )


def _tenant_problems(groups: Groups, hostvars: HostVars) -> Iterator[str]:
    any_host = next(iter(groups.get("all", [])), None)
    tenants = (hostvars[any_host].get("neon_tenants") or []) if any_host is not None else []
    known: set[tuple[str, str]] = set()
    for tenant in tenants:
        name = tenant.get("id", "")
        if not _is_id(name):
            yield f"neon_tenants has a tenant with id {name!r}: an id is 32 hexadecimal digits in lower case, in quotes"
        if tenant.get("pageserver") not in groups.get("pageservers", []):
            yield (
                f"neon_tenants puts tenant {name} on pageserver {tenant.get('pageserver')!r}: name a host of group pageservers "
                f"({', '.join(groups.get('pageservers', [])) or 'empty'})"
            )
        if not isinstance(generation := cluster.number(tenant.get("generation", 1)), int) or generation < 1:
            yield f"neon_tenants gives tenant {name} generation {tenant.get('generation')!r}: use a whole number from 1"
        for timeline in tenant.get("timelines", []):
            yield from _timeline_problems(str(name), timeline, known)
            known.add((str(name), str(timeline.get("id"))))
    for first, second in pairwise(sorted(str(tenant.get("id")) for tenant in tenants)):
        if first == second:
            yield f"neon_tenants has tenant {first} twice: merge the two"
    yield from _compute_problems(groups, hostvars, known)


def _timeline_problems(tenant: str, timeline: Mapping[str, Any], known: set[tuple[str, str]]) -> Iterator[str]:
    name = timeline.get("id", "")
    if not _is_id(name):
        yield f"neon_tenants gives tenant {tenant} a timeline with id {name!r}: an id is 32 lower-case hex digits, in quotes"
    if (tenant, str(name)) in known:
        yield f"neon_tenants gives tenant {tenant} timeline {name} twice: keep one"
    ancestor = timeline.get("ancestor_timeline_id")
    if ancestor is not None and (tenant, str(ancestor)) not in known:
        yield f"timeline {name} of tenant {tenant} branches from {ancestor}, which is not listed before it: list it first"
    if ancestor is None and not isinstance(cluster.number(timeline.get("pg_version")), int):
        yield f"timeline {name} of tenant {tenant} has pg_version {timeline.get('pg_version')!r}: use a major such as 15"


def _control_plane_problems(groups: Groups, hostvars: HostVars) -> Iterator[str]:
    members = groups.get("control_plane", [])
    if groups.get("proxies") and not members:
        yield "group proxies has hosts and group control_plane has none: add one, proxies ask it where endpoints are"
    if not members:
        return
    for variable, meaning in (
        ("neon_zone", "the domain of all endpoints, such as db.example.org, whose DNS record *.ZONE points to the proxies"),
        (
            "control_plane_password_key",
            "a secret of 64 hexadecimal digits (openssl rand -hex 32), which encrypts passwords at rest",
        ),
    ):
        if not hostvars[members[0]].get(variable):
            yield f"{variable} is not set: the group control_plane needs it, {meaning}"
    if len(groups.get("safekeepers", [])) < 3:
        yield "group control_plane needs 3 hosts in group safekeepers: each branch that it creates is stored on three of them"
    for tenant in hostvars[members[0]].get("neon_tenants") or []:
        if tenant.get("config"):
            yield (
                f"neon_tenants gives tenant {tenant.get('id')} a config, which the control plane would replace: remove it, "
                "or leave the group control_plane empty"
            )


def _floating_address_problems(groups: Groups, hostvars: HostVars) -> Iterator[str]:
    wanted = {host: hostvars[host].get("proxy_floating_address") or "" for host in groups.get("proxies", [])}
    if not any(wanted.values()):
        return
    if len(addresses := set(wanted.values())) > 1:
        yield f"proxy_floating_address is {' and '.join(sorted(map(repr, addresses)))}: set one for all proxies"
    if len({cluster.machine(hostvars, host) for host in wanted}) < 2:
        yield "proxy_floating_address has no other host to move to: add a second one to the group proxies, or unset it"
    for host in groups["all"]:
        if (own := cluster.outside_address(hostvars, host)) in addresses:
            yield f"proxy_floating_address is {own}, the address of {host}: choose an unused address in the proxies' subnet"
    for host in wanted:
        if (listen := cluster.given(hostvars[host], "proxy_listen_address")) not in ("*", "0.0.0.0", "[::]"):
            yield f"proxy_listen_address of {host} is {listen}: unset it, so that the proxy also listens on proxy_floating_address"


def _balancer_problems(groups: Groups, hostvars: HostVars) -> Iterator[str]:
    for host in groups.get("proxies", []):
        own = cluster.address(hostvars, host)
        for network in neon_formats.entries(hostvars[host].get("proxy_load_balancers") or []):
            if neon_formats.is_ipv4(own) and ipaddress.ip_address(own) in ipaddress.ip_network(network):
                yield (
                    f"proxy_load_balancers has {network}, which includes {own}, from where the playbooks connect to the proxy "
                    f"{host} without the PROXY protocol: list only the load balancers"
                )


def _token_problems(groups: Groups, hostvars: HostVars, *, optional: bool) -> Iterator[str]:
    for host in groups.get("safekeepers", [])[:1]:
        needed = not optional or boolean(cluster.given(hostvars[host], "cluster_tokens"))
        if needed and not any(name in hostvars[host] for name in ("cluster_token_secret", "control_plane_password_key")):
            yield (
                "cluster_token_secret is not set: the token signing keys of all services derive from it. Use 64 hexadecimal "
                "digits (openssl rand -hex 32) that you keep secret"
            ) + (". Also set firewall_other_ports: closed, which has been this cluster's default" if optional else "")


def _compute_problems(groups: Groups, hostvars: HostVars, known: set[tuple[str, str]]) -> Iterator[str]:
    writers: dict[tuple[str, str], str] = {}
    for host in groups.get("computes", []):
        if groups.get("control_plane") and not cluster.is_fixed(hostvars, host):
            continue
        branch = (str(hostvars[host].get("compute_tenant_id")), str(hostvars[host].get("compute_timeline_id")))
        if branch not in known:
            yield (
                f"compute {host} serves timeline {branch[1]} of tenant {branch[0]}, which neon_tenants does not list: "
                "set compute_tenant_id and compute_timeline_id to one that it lists"
            )
        elif (mode := hostvars[host].get("compute_mode", "Primary")) != "Primary":
            yield f"compute_mode of {host} is {mode!r}: remove it, only Primary is supported"
        else:
            if branch in writers:
                yield f"computes {writers[branch]} and {host} both write to timeline {branch[1]}: give one its own branch"
            writers[branch] = host


class FilterModule:
    """Gives Ansible ``groups | neon_topology(hostvars)`` and its siblings."""

    def filters(self) -> dict[str, Any]:
        filters = {
            "neon_topology": cluster.topology,
            "neon_defaults": lambda _: cluster.defaults(),
            "neon_machine": cluster.machine_of,
            "neon_units": cluster.units,
            "neon_firewall_rules": cluster.firewall_rules,
            "neon_client_ports": cluster.client_ports,
            "neon_machine_ports": cluster.machine_ports,
            "neon_metrics_targets": cluster.metrics_targets,
            "neon_address": cluster.address,
            "neon_mesh": cluster.mesh,
            "neon_nodes": cluster.nodes,
            "neon_pageserver_processes": cluster.pageserver_processes,
            "neon_surplus_processes": cluster.surplus_processes,
            "neon_floating_address": cluster.floating_address,
            "neon_readiness_addresses": cluster.readiness_addresses,
            "neon_peers": cluster.peers,
            "neon_problems": problems,
        }
        return caching_hostvars(filters)
