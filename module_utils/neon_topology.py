"""The cluster that an inventory describes: who runs what, where it answers, and who may talk to it.

Invariant: functions of the groups, host variables and roles' defaults; no fact and no host is needed. Roles, the firewall,
the validation and the tests all read this one answer, Ansible by filter_plugins/neon_inventory.py. An inventory host is one
instance of a service; several may share a machine (``neon_machine``), which is how one server runs a whole cluster.
"""

import functools
import hashlib
import ipaddress
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

Groups = Mapping[str, list[str]]
HostVars = Mapping[str, Mapping[str, Any]]

ROLES = (
    "storage_broker",
    "safekeepers",
    "pageservers",
    "computes",
    "object_store",
    "control_plane",
    "proxies",
    "bucket_mirror",
)
_OUTLIVE_THE_CLUSTER = ("object_store", "bucket_mirror")
GROUPS = (*ROLES, "monitoring")  # all that an inventory may have
ENDPOINT_PORTS = 9000  # from compute_agent_first_port on
PROCESSES_MAX = 32  # pageservers of one inventory host
PROCESS_ID_STEP = 1000  # between their node IDs


@functools.cache
def defaults() -> dict[str, Any]:
    """Return the roles' defaults that are no templates. Ansible shows a role's defaults only to the plays that use it."""
    import yaml  # hosts import this file too, and may lack the library

    files = sorted(Path(__file__).resolve().parents[1].glob("roles/*/defaults/main.yml"))
    found = {name: value for file in files for name, value in (yaml.safe_load(file.read_text()) or {}).items()}
    return {name: value for name, value in found.items() if "{{" not in str(value)}


def given(variables: Mapping[str, Any], name: str) -> Any:
    """Return a host's value of a variable, or else its role's default."""
    return variables.get(name, defaults().get(name))


def setting(hostvars: HostVars, host: str, name: str) -> Any:
    return number(given(hostvars[host], name))


def number(value: Any) -> Any:
    """Convert a number that was quoted, or given on the command line, to an integer. Anything else stays as it is."""
    return int(value) if isinstance(value, str) and value.isascii() and value.isdigit() else value


def is_whole(value: Any) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


def outside_address(hostvars: HostVars, host: str) -> str:
    """Return the address at which clients, and other hosts without a mesh, reach this host.

    It is ``neon_address``, or else the address that Ansible connects to.
    """
    variables = hostvars[host]
    return str(variables.get("neon_address") or variables.get("ansible_host") or host)


def mesh_address(hostvars: HostVars, host: str) -> str | None:
    """Return the mesh address of the host's machine, if any: ``mesh_address``, or else one derived from the machine's name.

    So no list of addresses is to be kept, and a new host changes nobody else's.
    """
    variables = hostvars[host]
    if not variables.get("mesh_network"):
        return None
    try:
        network = ipaddress.IPv4Network(str(variables["mesh_network"]))
    except ValueError as error:
        raise ValueError(f"mesh_network is {variables['mesh_network']!r}, use one such as 10.213.0.0/16: {error}") from error
    digest = int.from_bytes(hashlib.sha256(machine(hostvars, host).encode()).digest(), "big")
    return str(variables.get("mesh_address") or network[1 + digest % (network.num_addresses - 2)])


def address(hostvars: HostVars, host: str) -> str:
    """Return the address at which the services of other hosts reach those of this host."""
    return mesh_address(hostvars, host) or outside_address(hostvars, host)


def machine(hostvars: HostVars, host: str) -> str:
    """Return the machine that an instance runs on; by default each inventory host is one."""
    return str(hostvars[host].get("neon_machine") or host)


def topology(groups: Groups, hostvars: HostVars) -> dict[str, Any]:
    """Return every service of the cluster with its address and ports, in inventory order."""
    brokers = [
        f"http://{address(hostvars, host)}:{setting(hostvars, host, 'storage_broker_port')}"
        for host in groups.get("storage_broker", [])
    ]
    store, mirror = (next(iter(groups.get(group, [])), None) for group in ("object_store", "bucket_mirror"))
    return {
        "broker_endpoint": ",".join(brokers) or None,  # as safekeepers and pageservers take it
        "object_store_endpoint": store and f"http://{address(hostvars, store)}:{setting(hostvars, store, 'object_store_port')}",
        "bucket_mirror_url": mirror and _url(hostvars, mirror, "bucket_mirror_http_port"),
        "hosts": sorted(
            {
                outside_address(hostvars, host)
                for role in ROLES
                if role not in _OUTLIVE_THE_CLUSTER
                for host in groups.get(role, [])
            }
        ),
        "safekeepers": [
            _instance(hostvars, host, "safekeeper", "pg_port", "http_port")
            | {"id": setting(hostvars, host, "safekeeper_node_id")}
            for host in groups.get("safekeepers", [])
        ],
        "pageservers": [
            {"name": host, "host": address(hostvars, host), "outside_host": outside_address(hostvars, host)} | process
            for host in groups.get("pageservers", [])
            for process in pageservers_of(hostvars, host)
        ],
        "computes": [
            _instance(hostvars, host, "compute", "pg_port", "http_port")
            | {"host": outside_address(hostvars, host)}
            | {name: hostvars[host].get(f"compute_{name}") for name in ("tenant_id", "timeline_id")}
            for host in groups.get("computes", [])
            if is_fixed(hostvars, host)
        ],
        "compute_agents": [
            {"name": host, "url": _url(hostvars, host, "compute_agent_http_port")} for host in compute_agents(groups, hostvars)
        ],
        "control_planes": [
            {"name": host, "url": _url(hostvars, host, "control_plane_port")} for host in groups.get("control_plane", [])
        ],
        "proxies": [
            _instance(hostvars, host, "proxy", "pg_port", "https_port") | {"host": outside_address(hostvars, host)}
            for host in groups.get("proxies", [])
        ],
    }


def pageserver_processes(count: Any, node_id: Any, pg_port: Any, http_port: Any) -> list[dict[str, Any]]:
    """Return the node ID and ports of each of a host's pageservers.

    Values that the validation refuses give only the first.
    """
    count, node_id, pg_port, http_port = values = [number(value) for value in (count, node_id, pg_port, http_port)]
    further = range(1, count) if all(map(is_whole, values)) and count <= PROCESSES_MAX else ()
    return [
        {"id": node_id, "pg_port": pg_port, "http_port": http_port},
        *({"id": node_id + n * PROCESS_ID_STEP, "pg_port": pg_port + n, "http_port": http_port + n} for n in further),
    ]


def pageservers_of(hostvars: HostVars, host: str) -> list[dict[str, Any]]:
    """Return the ``pageserver_processes`` of a host of the group ``pageservers``."""
    first = (setting(hostvars, host, f"pageserver_{name}") for name in ("node_id", "pg_port", "http_port"))
    return pageserver_processes(given(hostvars[host], "pageserver_processes"), *first)


def first_process(node_id: int, ids: Iterable[int]) -> int | None:
    """Return the lowest of these node IDs of which ``node_id`` could be a further process."""
    return min({*ids} & {node_id - n * PROCESS_ID_STEP for n in range(1, PROCESSES_MAX)}, default=None)


def surplus_processes(units: Iterable[str], listed: Iterable[int], first_id: int | str) -> list[int]:
    """Return the node IDs of those further processes of pageserver ``first_id`` that have a unit and are not listed."""
    installed = {int(found[1]) for unit in units if (found := re.fullmatch(r"pageserver@(\d+)\.service", unit))}
    return sorted(node_id for node_id in installed - {*listed} if first_process(node_id, [int(first_id)]) is not None)


def ports(hostvars: HostVars, host: str, variable: str) -> list[Any]:
    """Return an instance's ports for this variable, one for each process."""
    if variable.startswith("pageserver_"):
        return [process[variable.removeprefix("pageserver_")] for process in pageservers_of(hostvars, host)]
    return [setting(hostvars, host, variable)]


def _instance(hostvars: HostVars, host: str, service: str, *ports: str) -> dict[str, Any]:
    """Return an instance of a service as other hosts reach it."""
    where = {"name": host, "host": address(hostvars, host)}
    return where | {port: setting(hostvars, host, f"{service}_{port}") for port in ports}


def _url(hostvars: HostVars, host: str, port: str) -> str:
    return f"http://{_netloc(address(hostvars, host), setting(hostvars, host, port))}"


def _netloc(host: str, port: Any) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_fixed(hostvars: HostVars, host: str) -> bool:
    """Return whether a host of the group ``computes`` has a compute that Ansible runs, besides the agent's endpoints."""
    return hostvars[host].get("compute_tenant_id") is not None


def compute_agents(groups: Groups, hostvars: HostVars) -> list[str]:
    """Return the hosts that run endpoints: the first compute of each machine, when there is a control plane."""
    if not groups.get("control_plane"):
        return []
    first: dict[str, str] = {}
    for host in groups.get("computes", []):
        first.setdefault(machine(hostvars, host), host)
    return list(first.values())


def nodes(groups: Groups, hostvars: HostVars) -> dict[str, list[dict[str, Any]]]:
    """Return the nodes to register with the control plane, as the module ``neon_nodes`` takes them.

    ``postgres_offered`` is a fact of hosts.
    """
    known = topology(groups, hostvars)
    return {
        "pageservers": [
            {
                "id": node["id"],
                "host": node["host"],
                "port": int(node["pg_port"]),
                "http_host": node["host"],
                "http_port": int(node["http_port"]),
                "zone": str(given(hostvars[node["name"]], "pageserver_availability_zone")),
            }
            for node in known["pageservers"]
        ],
        "safekeepers": [
            {
                "id": node["id"],
                "host": node["host"],
                "port": int(node["pg_port"]),
                "http_port": int(node["http_port"]),
                "zone": str(given(hostvars[node["name"]], "safekeeper_availability_zone")),
            }
            for node in known["safekeepers"]
        ],
        "compute_hosts": [
            {
                "id": node["name"],
                "url": node["url"],
                "pg_versions": list(offered),
                **({"cores": int(size["cores"])} if (size := hostvars[node["name"]].get("postgres_host_size")) else {}),
                "zone": str(given(hostvars[node["name"]], "compute_agent_availability_zone")),
            }
            for node in known["compute_agents"]
            if (offered := hostvars[node["name"]].get("postgres_offered"))
        ],
    }


def machine_of(groups: Groups, hostvars: HostVars, host: str, playing: Iterable[str] | None = None) -> dict[str, Any]:
    """Return what runs on the machine of ``host``, and whether this instance prepares the machine for all.

    That is the first of those that are ``playing``, so that a machine is prepared also when the run is limited to one instance.

    A host of the inventory that runs nothing (the control node, say) is no instance and prepares nothing.
    """
    here = machine(hostvars, host)
    serving = {other for role in ROLES for other in groups.get(role, [])}
    instances = [other for other in groups["all"] if other in serving and machine(hostvars, other) == here]
    runs = [role for role in ROLES if any(other in groups.get(role, []) for other in instances)]
    leader = next((other for other in instances if playing is None or other in playing), None)
    return {"name": here, "instances": instances, "leader": leader == host, "runs": runs}


def mesh_members(groups: Groups, hostvars: HostVars) -> dict[str, str]:
    """Return the machines in the mesh, each with the instance that prepares it."""
    serving = [host for host in groups["all"] if any(host in groups.get(role, []) for role in ROLES)]
    members: dict[str, str] = {}
    for host in (*serving, *groups.get("monitoring", [])):
        if hostvars[host].get("mesh_network"):
            members.setdefault(machine(hostvars, host), host)
    return members


def mesh(groups: Groups, hostvars: HostVars, host: str) -> dict[str, Any]:
    """Return the arguments of the module ``neon_mesh`` on this machine.

    They are empty if there is no mesh, or another instance prepares the machine.

    The key of a peer is a fact, ``mesh_found``: none for a host that was not reached in this run.
    """
    members = mesh_members(groups, hostvars)
    if members.get(machine(hostvars, host)) != host:
        return {}
    prefix = str(hostvars[host]["mesh_network"]).partition("/")[2]
    return {
        "address": f"{address(hostvars, host)}/{prefix}",
        "port": int(setting(hostvars, host, "mesh_port")),
        "peers": [
            {
                "name": name,
                "address": address(hostvars, peer),
                "endpoint": _netloc(outside_address(hostvars, peer), setting(hostvars, peer, "mesh_port")),
                "public_key": (hostvars[peer].get("mesh_found") or {}).get("public_key"),
            }
            for name, peer in members.items()
            if peer != host
        ],
    }


def floating_address(groups: Groups, hostvars: HostVars, host: str) -> dict[str, Any]:
    """Return the floating address that the host's machine may hold, with the other proxies' outside addresses, or {}."""
    proxies = groups.get("proxies", [])
    here = [proxy for proxy in proxies if machine(hostvars, proxy) == machine(hostvars, host)]
    if not here or not (floating := hostvars[here[0]].get("proxy_floating_address")):
        return {}
    return {"address": str(floating), "peers": [outside_address(hostvars, proxy) for proxy in proxies if proxy not in here]}


def readiness_addresses(groups: Groups, hostvars: HostVars, host: str) -> list[str]:
    """Return the address at which each proxy answers /ready, that of ``host`` first."""
    own = mesh_address(hostvars, host) or "127.0.0.1"
    where = {host: own} | {proxy: address(hostvars, proxy) for proxy in groups["proxies"] if proxy != host}
    return [_netloc(there, setting(hostvars, proxy, "proxy_http_port")) for proxy, there in where.items()]


def units(groups: Groups, hostvars: HostVars, hosts: Iterable[str]) -> list[str]:
    """Return the systemd units of some instances."""
    return [unit for host in hosts for unit in _units(groups, hostvars, host)]


def _units(groups: Groups, hostvars: HostVars, host: str) -> list[str]:
    variables = hostvars[host]
    found = {
        "storage_broker": "storage_broker.service",
        "safekeepers": f"safekeeper@{variables.get('safekeeper_node_id')}.service",
        "object_store": "object_store.service",
        "control_plane": "control_plane.service",
        "proxies": "proxy.service",
        "bucket_mirror": "bucket_mirror.service",
        "monitoring": "prometheus.service",
    }
    computes = {
        f"compute@{variables.get('compute_name') or host}.service": is_fixed(hostvars, host),
        "compute_agent.service": host in compute_agents(groups, hostvars),
    }
    watched = bool(groups.get("monitoring")) and machine_of(groups, hostvars, host)["leader"]
    return [
        *(unit for group, unit in found.items() if host in groups.get(group, [])),
        *(
            f"pageserver@{node['id']}.service"
            for node in pageservers_of(hostvars, host)
            if host in groups.get("pageservers", [])
        ),
        *(unit for unit, runs in computes.items() if runs and host in groups.get("computes", [])),
        *(
            ["floating_address.service"]
            if host in groups.get("proxies", []) and variables.get("proxy_floating_address")
            else []
        ),
        *(["prometheus-node-exporter.service"] if watched else []),
    ]


# Who may connect to which port: (group that listens, port variable, groups that use it).
# Safekeepers probe pageservers and compute agents, as the witnesses of a failover.
FLOWS = (
    ("storage_broker", "storage_broker_port", ("safekeepers", "pageservers")),
    ("safekeepers", "safekeeper_pg_port", ("computes", "pageservers", "safekeepers")),
    ("safekeepers", "safekeeper_http_port", ("safekeepers", "pageservers", "control_plane")),
    ("pageservers", "pageserver_pg_port", ("computes", "safekeepers")),
    ("pageservers", "pageserver_http_port", ("control_plane",)),
    ("computes", "compute_http_port", ()),
    ("computes", "shutdown_port", ("safekeepers", "pageservers", "object_store", "storage_broker")),
    ("object_store", "object_store_port", ("safekeepers", "pageservers", "control_plane", "bucket_mirror")),
    ("bucket_mirror", "bucket_mirror_http_port", ("control_plane",)),
    ("control_plane", "control_plane_port", ("pageservers", "proxies")),
    ("proxies", "proxy_http_port", ("proxies",)),  # for cancel requests, and the election of a floating address
)
_METRICS_PORTS = ("storage_broker_port", "control_plane_port", "monitoring_node_port")  # besides all that are called _http_port
# The same as FLOWS for hosts that run endpoints. Clients reach those through the proxies only; control planes probe them.
_AGENT_FLOWS = (
    ("computes", "compute_agent_http_port", ("control_plane", "safekeepers")),
    ("computes", "compute_agent_first_port", ("proxies", "control_plane")),
)
# The same for the first instance of a machine, when there is somebody who reads the machine's metrics.
_MACHINE_FLOWS = (("all", "monitoring_node_port", ()),)
# Where metrics are: (job, who has them, port variable).
_METRICS = (
    ("storage_broker", "storage_broker", "storage_broker_port"),
    ("safekeeper", "safekeepers", "safekeeper_http_port"),
    ("pageserver", "pageservers", "pageserver_http_port"),
    ("control_plane", "control_plane", "control_plane_port"),
    ("proxy", "proxies", "proxy_http_port"),
    ("bucket_mirror", "bucket_mirror", "bucket_mirror_http_port"),
    ("compute", "fixed_computes", "compute_http_port"),
    ("compute_agent", "compute_agents", "compute_agent_http_port"),
    ("node", "machines", "monitoring_node_port"),
)


def metrics_targets(groups: Groups, hostvars: HostVars) -> list[dict[str, str]]:
    """Return the scrape targets of this cluster's Prometheus: every service and every machine."""
    known = {
        **groups,
        "fixed_computes": [host for host in groups.get("computes", []) if is_fixed(hostvars, host)],
        "compute_agents": compute_agents(groups, hostvars),
        "machines": [host for host in groups["all"] if machine_of(groups, hostvars, host)["leader"]],
    }
    return [
        {
            "job": job,
            "instance": machine(hostvars, host) if job == "node" else f"{host}:{port}" if process else host,
            "netloc": _netloc(address(hostvars, host), port),
        }
        for job, group, variable in _METRICS
        for host in known.get(group, [])
        for process, port in enumerate(ports(hostvars, host, variable))
    ]


# What listens on one port each, without what runs endpoints.
_LISTENERS = (
    ("storage_broker", ("storage_broker_port",)),
    ("safekeepers", ("safekeeper_pg_port", "safekeeper_http_port")),
    ("pageservers", ("pageserver_pg_port", "pageserver_http_port")),
    ("computes", ("compute_pg_port", "compute_http_port")),
    ("object_store", ("object_store_port",)),
    ("control_plane", ("control_plane_port",)),
    ("proxies", ("proxy_pg_port", "proxy_https_port", "proxy_http_port")),
    ("bucket_mirror", ("bucket_mirror_http_port",)),
)


def listening(groups: Groups) -> Iterator[tuple[str, str]]:
    """Yield each instance with each variable that names a port on which the instance listens."""
    return ((host, variable) for group, variables in _LISTENERS for host in groups.get(group, []) for variable in variables)


def machine_ports(groups: Groups, hostvars: HostVars, host: str) -> dict[str, str]:
    """Return for each port on the machine of ``host`` the inventory variable and the instance that take it."""
    here = machine_of(groups, hostvars, host)["instances"]
    agents = [(agent, "compute_agent_http_port") for agent in compute_agents(groups, hostvars)]
    shutdowns = [(compute, "shutdown_port") for compute in groups.get("computes", [])]
    return {
        str(port): f"{variable} of {instance}"
        for instance, variable in (*listening(groups), *agents, *shutdowns)
        for port in ports(hostvars, instance, variable)
        if instance in here and (variable not in ("compute_pg_port", "compute_http_port") or is_fixed(hostvars, instance))
    }


def firewall_rules(groups: Groups, hostvars: HostVars, host: str) -> list[dict[str, Any]]:
    """Return the ports of the host's machine, each with the addresses of exactly those other machines that use it.

    Hosts of the group ``monitoring`` may read every HTTP port. A machine talks to itself over the loopback interface, which is
    always open. What clients connect to is in ``client_ports``.
    """
    rules = []
    agents = compute_agents(groups, hostvars)
    instances = machine_of(groups, hostvars, host)["instances"]
    for instance in instances:
        of_machine = _MACHINE_FLOWS if groups.get("monitoring") and instance == instances[0] else ()
        for listener, port, users in FLOWS + (_AGENT_FLOWS if instance in agents else ()) + of_machine:
            if instance not in groups.get(listener, []):
                continue
            allowed = list(users) + (["monitoring"] if port in _METRICS_PORTS or port.endswith("_http_port") else [])
            if port == "control_plane_port" and hostvars[instance].get("endpoint_certificate_acme_provider"):
                allowed += ["control_plane"]  # they copy the renewed certificate
            sources = {
                address(hostvars, user)
                for group in allowed
                for user in groups.get(group, [])
                if machine(hostvars, user) != machine(hostvars, instance)
            }
            comment = f"{port.removesuffix('_port')} of {instance} from {', '.join(allowed)}"
            rules += [{"port": one, "sources": sorted(sources), "comment": comment} for one in _ports(hostvars, instance, port)]
    return rules


def mesh_sources(groups: Groups, hostvars: HostVars, host: str) -> list[str]:
    """Return the inventory's addresses of the other machines of the mesh."""
    members = mesh_members(groups, hostvars)
    return sorted({outside_address(hostvars, peer) for name, peer in members.items() if name != machine(hostvars, host)})


def peers(groups: Groups, hostvars: HostVars, host: str) -> list[str]:
    """Return the addresses or DNS names of other machines that this one must let in."""
    sources = (source for rule in firewall_rules(groups, hostvars, host) for source in rule["sources"])
    return sorted({*sources, *mesh_sources(groups, hostvars, host)})


def _ports(hostvars: HostVars, host: str, variable: str) -> list[int | str]:
    """Return the port of each process, or the range of the endpoints' ports. roles/firewall takes any range for the latter."""
    first = int(setting(hostvars, host, variable))
    if variable == "compute_agent_first_port":
        return [f"{first}-{min(first + ENDPOINT_PORTS, 65535)}"]
    return [int(port) for port in ports(hostvars, host, variable)]


def client_ports(groups: Groups, hostvars: HostVars, host: str) -> list[int]:
    """Return the ports of the machine of ``host`` that clients connect to, from wherever the operator says."""
    here = machine_of(groups, hostvars, host)["instances"]
    known = topology(groups, hostvars)
    ports = {int(compute["pg_port"]) for compute in known["computes"] if compute["name"] in here}
    ports |= {int(proxy[port]) for proxy in known["proxies"] if proxy["name"] in here for port in ("pg_port", "https_port")}
    return sorted(ports)
