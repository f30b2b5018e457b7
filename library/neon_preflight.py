#!/usr/bin/python
"""Find everything on a host that would keep the cluster from working there."""

from __future__ import annotations

import contextlib
import json
import os
import pwd
import re
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_artifacts import installed_version
from ..module_utils.neon_disks import absent, repair, unencrypted
from ..module_utils.neon_floating_address import place
from ..module_utils.neon_formats import is_ipv4
from ..module_utils.neon_http import Api, ApiError, listens, node_address
from ..module_utils.neon_majors import OF_RELEASE, removed
from ..module_utils.neon_releases import too_old
from ..module_utils.neon_s3 import (
    STORE,
    Fault,
    examine,
    fetch,
    has_pages,
    other_cluster,
    read_cluster,
    sealed_otherwise,
    use_proxies_of_services,
)
from ..module_utils.neon_topology import first_process, surplus_processes
from ..module_utils.neon_turns import begun

DOCUMENTATION = r"""
module: neon_preflight
short_description: Check a host for problems that would keep the cluster from working
description:
  - Runs all checks in one pass and changes nothing. It returns the problems that it finds, and does not fail for them.
options:
  user:
    description: A user whose existence is to be checked.
    type: str
    required: true
  asked_at:
    description: The time of the control node, in seconds since 1970.
    type: float
    required: true
  releases:
    description: Debian releases that the cluster runs on, by codename.
    type: list
    elements: str
    required: true
  cached_release:
    description: The host's Debian codename according to the facts that Ansible already has; empty if it has none.
    type: str
    default: ""
  ports:
    description: What is to listen on each port, by the inventory's variable.
    type: dict
    required: true
  pageservers:
    description: For each inventory host on this machine that is a pageserver, the node IDs of its processes.
    type: list
    elements: list
    default: []
  pg_versions:
    description: The Postgres majors that the host is to have. By default that of its Debian release.
    type: list
    elements: str
    default: []
  partial:
    description: Whether the run is limited to some hosts or tags.
    type: bool
    default: false
  addresses:
    description: Addresses of the other hosts.
    type: list
    elements: str
    default: []
  peers:
    description: The other machines that the firewall lets in, by IP address or DNS name.
    type: list
    elements: str
    default: []
  floating:
    description: The floating C(address) that the host may hold, and the other proxies as C(peers). Empty if there is none.
    type: dict
    default: {}
  directories:
    description: Data directories to check for free space. They need not exist yet.
    type: list
    elements: path
    default: []
  encrypted:
    description: Directories that must be on dm-crypt. If there is one, so must all swap areas.
    type: list
    elements: path
    default: []
  min_free_mib:
    description: The free space that each of them needs, in MiB.
    type: int
    default: 1024
  firewall:
    description: Whether the cluster brings its own firewall.
    type: bool
    default: true
  mesh_address:
    description: The host's address in the mesh; empty if there is to be none.
    type: str
    default: ""
  mesh_port:
    description: The UDP port of the mesh.
    type: int
    default: 51820
  control_plane:
    description: The control plane of this host. If it is running, the module asks it for the registered nodes.
    type: dict
    suboptions:
      url: {description: Its URL., type: str, required: true}
      token: {description: Its authentication token., type: str, required: true}
      nodes: {description: "The inventory's nodes, by kind: each node ID with its address.", type: dict, required: true}
  cluster_epoch:
    description: The inventory's cluster epoch, which tells apart the clusters that have owned the bucket.
    type: int
    default: 1
  take_over:
    description: Whether this cluster replaces the one that owns the bucket.
    type: bool
    default: false
  fingerprint:
    description: Fingerprint of the key that encrypts passwords; empty if there is none.
    type: str
    default: ""
  objects:
    description: Where the object store of this host is to have its objects; empty if there is none.
    type: str
    default: ""
  config_dir:
    description: The directory with the configuration of all services.
    type: path
    required: true
  own_store:
    description: The object store that this host is to run. If it runs already, it is asked only which cluster has the bucket.
    type: dict
  store:
    description: The object store to check. Without it the check is skipped.
    type: dict
    suboptions:
      endpoint: {description: URL of the S3 service; empty for the provider's own., type: str, required: true}
      region: {description: Region of the bucket., type: str, required: true}
      bucket: {description: Name of the bucket., type: str, required: true}
      prefix: {description: Where in the bucket objects go., type: str, required: true}
      access_key: {description: Access key., type: str, required: true}
      secret_key: {description: Secret key., type: str, required: true}
      session_token: {description: Session token of temporary keys., type: str, default: ""}
      credential_process: {description: A command that prints the keys to use instead., type: str, default: ""}
      ca_certificate: {description: PEM text of the CAs to trust instead of the system's., type: str, default: ""}
"""

EXAMPLES = r"""
- name: Check a host that is to run a safekeeper
  neon_services.cluster.neon_preflight:
    user: neon-proxy
    asked_at: "{{ now().timestamp() }}"
    releases: [bookworm, trixie]
    ports: {"5454": safekeeper_pg_port, "7676": safekeeper_http_port}
    peers: [db2.example.org, db3.example.org]
    directories: [/var/lib/neon]
    config_dir: /etc/neon
  become: true
  register: preflight

- name: Fail with every problem and its fix
  ansible.builtin.assert:
    that: preflight.faults | length == 0
    fail_msg: "{{ preflight.faults | map('join', ': ') }}"
"""

RETURN = r"""
faults:
  description: Pairs of a problem and its fix. Empty if the host passes all checks.
  returned: always
  type: list
  elements: list
  sample: [[port 5454 is in use by nc (no unit), "stop that process, or choose another safekeeper_pg_port"]]
ahead_s:
  description: Seconds by which the host's clock is ahead of O(asked_at), including the time that the module took to start.
  returned: always
  type: float
asked_at:
  description: The value of O(asked_at).
  returned: always
  type: float
stores:
  description: Whether the host has a unit of a service that keeps data in the object store.
  returned: always
  type: bool
runs:
  description: Whether the host has a unit of any service of a cluster.
  returned: always
  type: bool
busy:
  description: What modules of other runs are still working on.
  returned: always
  type: list
  elements: str
token_keys:
  description: The public keys for tokens, as PEM. Empty if the host has none.
  returned: always
  type: str
chains:
  description: The certificate chains that the host shows to clients, each as PEM.
  returned: always
  type: list
  elements: str
pg_versions:
  description: O(pg_versions) as numbers, or its default. Empty while a step of a Debian upgrade is missing.
  returned: always
  type: list
pg_removed:
  description: The other majors that the host was deployed with.
  returned: always
  type: list
architecture:
  description: The host's processor architecture, as C(uname -m) prints it.
  returned: always
  type: str
empty_store:
  description: Whether this host has no service yet, and has seen that the object store has no data.
  returned: always
  type: bool
has_user:
  description: Whether O(user) exists.
  returned: always
  type: bool
packages:
  description: The packages of the firewall and the mesh that are installed.
  returned: always
  type: list
  elements: str
configured:
  description: The paths of the files and directories that are directly in O(config_dir).
  returned: always
  type: list
  elements: str
needrestart:
  description: The text of the cluster's configuration file for needrestart. Empty if the host has none.
  returned: always
  type: str
floating:
  description:
    - Whether a floating address is C(installed).
    - For O(floating), the C(interface), the host's own address as C(source), and its C(peers).
  returned: always
  type: dict
resolved:
  description: The IP addresses of each of O(peers). A name without any is left out, and reported in RV(faults).
  returned: always
  type: dict
  sample: {db2.example.org: [192.0.2.2]}
"""

ARGUMENTS = {
    "asked_at": {"type": "float", "required": True},
    "releases": {"type": "list", "elements": "str", "required": True},
    "cached_release": {"type": "str", "default": ""},
    "ports": {"type": "dict", "required": True},
    "pageservers": {"type": "list", "elements": "list", "default": []},
    "pg_versions": {"type": "list", "elements": "str", "default": []},
    "partial": {"type": "bool", "default": False},
    "addresses": {"type": "list", "elements": "str", "default": []},
    "peers": {"type": "list", "elements": "str", "default": []},
    "floating": {"type": "dict", "default": {}},
    "directories": {"type": "list", "elements": "path", "default": []},
    "encrypted": {"type": "list", "elements": "path", "default": []},
    "min_free_mib": {"type": "int", "default": 1024},
    "firewall": {"type": "bool", "default": True},
    "mesh_address": {"type": "str", "default": ""},
    "mesh_port": {"type": "int", "default": 51820},
    "control_plane": {
        "type": "dict",
        "options": {
            "url": {"type": "str", "required": True},
            "token": {"type": "str", "required": True, "no_log": True},
            "nodes": {"type": "dict", "required": True},
        },
    },
    "cluster_epoch": {"type": "int", "default": 1},
    "take_over": {"type": "bool", "default": False},
    "fingerprint": {"type": "str", "default": ""},
    "objects": {"type": "str", "default": ""},
    "config_dir": {"type": "path", "required": True},
    "user": {"type": "str", "required": True},
    "own_store": {"type": "dict", "options": STORE},
    "store": {
        "type": "dict",
        "options": STORE,
    },
}
#: The cluster's own services, also those that the inventory does not have here any more.
OURS = re.compile(
    r"(storage_broker|safekeeper@.+|pageserver@.+|object_store|control_plane|proxy|compute@.+|compute_agent|bucket_mirror)"
    r"\.service"
)
STORING = re.compile(r"(safekeeper@.+|pageserver@.+|control_plane)\.service")
#: Where a control plane tells of its nodes, by inventory group.
NODES = {"safekeepers": "/control/v1/safekeeper", "pageservers": "/control/v1/node", "computes": "/control/v1/compute_host"}
_LISTENS = "0A"  # in /proc/net/tcp


def release(known: list[str], text: str) -> Iterator[Fault]:
    """Yield a fault for an unsupported operating system. ``text`` is the content of /etc/os-release."""
    about = dict(re.findall(r'^(\w+)="?(.*?)"?$', text, re.MULTILINE))
    if about.get("VERSION_CODENAME") not in known:
        fix = f"use Debian {' or '.join(name for name in known if name != 'noble')}"
        if about.get("VERSION_CODENAME") == "noble":
            fix += ", or set cluster_allow_ubuntu: true (untested: docs/operate/postgres-versions.md)"
        yield f"it runs {about.get('PRETTY_NAME', 'an unknown system')}", fix


def processor(cpuinfo: str) -> Iterator[Fault]:
    """Yield a fault for an x86 CPU below x86-64-v2, on which NumPy cannot be imported."""
    flags = re.search(r"^flags\s*:(.*)", cpuinfo, re.MULTILINE)
    if flags and (lacking := sorted({"popcnt", "sse4_2", "ssse3"} - set(flags[1].split()))):
        yield f"its CPU lacks {', '.join(lacking)}", "give the virtual machine the CPU type host, or at least x86-64-v2"


def debian_upgrade(codename: str, cached: str, pg_versions: list[str], root: Path = Path("/")) -> Iterator[Fault]:
    """Yield a fault for each step that an in-place upgrade of Debian has left out."""
    runbook = "(docs/operate/upgrade-debian.md)"
    if cached and cached != codename:
        yield f"it runs Debian {codename}, but Ansible's cached facts say {cached}", "run again with --flush-cache"
    if codename != "trixie":
        return
    if (root / "usr/bin/python3").resolve().name == "python3.11":
        yield "its upgrade to Debian 13 is incomplete, because python3 is still 3.11", f"finish apt full-upgrade {runbook}"
    deployed = {link.name for link in root.glob("usr/lib/neon/pg*")}
    if not pg_versions and deployed == {"pg15"} and (root / "usr/lib/postgresql/15/bin/postgres").exists():
        yield (
            "it was deployed with Postgres 15, but the default on Debian 13 is 17",
            f"set postgres_version: 15 for all hosts {runbook}",
        )


def listeners(ports: Mapping[int, str], proc: Path = Path("/proc")) -> Iterator[tuple[int, str, str]]:
    """Yield the port, program and systemd unit of everything that listens on one of the ports."""
    sockets = {}
    for table in ("tcp", "tcp6"):
        path = proc / "net" / table
        for line in path.read_text().splitlines()[1:] if path.exists() else ():
            _, local, _, state, _, _, _, _, _, inode = line.split()[:10]
            if state == _LISTENS and int(local.rpartition(":")[2], 16) in ports:
                sockets[f"socket:[{inode}]"] = int(local.rpartition(":")[2], 16)
    found = set()
    for process in proc.glob("[0-9]*") if sockets else ():
        try:
            for port in {sockets.get(str(file.readlink())) for file in (process / "fd").iterdir()} - {None}:
                unit = re.search(r"([^/\n]+\.(?:service|socket|scope))(?:/|$)", (process / "cgroup").read_text(), re.MULTILINE)
                found.add((port, (process / "comm").read_text().strip(), unit[1] if unit else "no unit"))
        except (FileNotFoundError, ProcessLookupError):  # it has ended, or closed the file
            continue
    yield from sorted(found)


def taken(ports: Mapping[int, str], proc: Path = Path("/proc")) -> Iterator[Fault]:
    for port, program, unit in listeners(ports, proc):
        if not OURS.fullmatch(unit):
            yield f"port {port} is in use by {program} ({unit})", f"stop that process, or choose another {ports[port]}"


def mesh_port_taken(port: int, interface: Path = Path("/sys/class/net/neon")) -> Iterator[Fault]:
    """Yield a fault if the mesh's UDP port is taken. The kernel's WireGuard has no process that could be named."""
    tables = "".join(path.read_text() for path in Path("/proc/net").glob("udp*"))
    if re.search(rf"^ *\d+: \w+:{port:04X} ", tables, re.MULTILINE) and not interface.exists():
        yield f"UDP port {port} is in use, perhaps by another WireGuard", "choose another mesh_port for this host"


def disks(directories: list[str], min_free_mib: int, units: Path = Path("/etc/systemd/system")) -> Iterator[Fault]:
    """Yield faults for disks that are not mounted or lack free space."""
    for unit in sorted(path for path in units.glob("*.service") if OURS.fullmatch(path.name)):
        for disk in absent(unit.read_text()):
            yield f"the data of {unit.name} are on a separate disk, and nothing is mounted at {disk}", repair(unit.name)
    free = {}
    for directory in map(Path, directories):
        place = next(path for path in (directory, *directory.parents) if path.exists())
        free.setdefault(place.stat().st_dev, (shutil.disk_usage(place).free >> 20, directory))
    for mib, directory in free.values():
        if mib < min_free_mib:
            yield (
                f"{directory} has only {mib} MiB free",
                f"ensure {min_free_mib} MiB of free space, or set cluster_min_free_mib",
            )


def plain_disks(directories: list[str]) -> Iterator[Fault]:
    if directories and (found := unencrypted(directories)):
        yield f"not on an encrypted disk: {', '.join(found)}", "use LUKS for these, or unset cluster_require_encrypted_disks"


def names(addresses: list[str]) -> Iterator[Fault]:
    for address in addresses:
        try:
            socket.getaddrinfo(address, None)
        except OSError as error:
            yield (
                f"it cannot resolve {address}: {error.strerror}",
                "set neon_address of that host to its IP address, or add the name to DNS or /etc/hosts",
            )


def resolve(peers: list[str]) -> dict[str, list[str]]:
    """Return the IP addresses of each name; ``names`` reports those that have none."""
    found = {}
    for peer in peers:
        with contextlib.suppress(socket.gaierror):
            found[peer] = sorted({entry[4][0] for entry in socket.getaddrinfo(peer, None)})
    return found


def floating_place(wanted: Mapping[str, Any]) -> tuple[dict[str, Any], list[Fault]]:
    if not is_ipv4(wanted.get("address")):  # the control node reports one that is malformed
        return {}, []
    if not shutil.which("ip"):
        return {}, [("proxy_floating_address needs the program ip", "install the package iproute2")]
    links = json.loads(subprocess.check_output(["ip", "-json", "address"]))
    return place(wanted["address"], links, resolve(wanted["peers"]))


def firewalls(root: Path = Path("/")) -> Iterator[Fault]:
    """Yield faults for other firewalls than the cluster's that refuse unknown traffic."""
    ufw = root / "etc/ufw/ufw.conf"
    found = ["ufw"] if ufw.exists() and re.search(r"^ENABLED=yes", ufw.read_text(), re.MULTILINE | re.IGNORECASE) else []
    found += ["firewalld"] if (root / "run/firewalld.pid").exists() else []
    if not found and shutil.which("nft", path="/usr/sbin"):
        found = refusing(subprocess.run(["/usr/sbin/nft", "list", "chains"], text=True, capture_output=True, check=True).stdout)
    for name in found:
        yield (
            f"the firewall {name} is active and blocks traffic that the cluster needs",
            "turn it off, or open the cluster's ports there yourself and set firewall_enabled: false for this host",
        )


def moved(mesh_address: str, root: Path = Path("/")) -> Iterator[Fault]:
    """Yield a fault if a running cluster would move into or out of a mesh, because services know each other by address."""
    if not any(OURS.fullmatch(path.name) for path in (root / "etc/systemd/system").glob("*.service")):
        return
    config = root / "etc/wireguard/neon.conf"
    found = re.search(r"^Address = ([^/]+)", config.read_text(), re.MULTILINE) if config.exists() else None
    if found is None and mesh_address:
        yield (
            "its services run without a mesh",
            "set mesh_network: '' to keep it that way, or migrate the cluster as docs/operate/mesh.md describes",
        )
    elif found is not None and found[1] != mesh_address:
        yield (
            "its services are known by another address in the mesh",
            "restore the previous mesh_network and mesh_address, or migrate the cluster as docs/operate/mesh.md describes",
        )


def forgotten(url: str, token: str, nodes: Mapping[str, Mapping[str, str]]) -> Iterator[Fault]:
    """Yield faults for live nodes that the inventory lacks at their address.

    They would be shut out, or two nodes would have one ID.
    """
    api = Api(url, timeout_s=10, token=token)
    try:
        known = [(group, node) for group, path in NODES.items() for node in api.call("GET", path)]
    except ApiError:  # it does not run, and site.yml is what mends that
        return
    strange = []
    for group, node in known:
        listed = nodes[group].get(str(node["id"]))
        there = [int(name) for name, host in nodes[group].items() if host == node_address(node)[0] and name.isdecimal()]
        if group == "pageservers" and listed is None and first_process(node["id"], there) is not None:
            continue  # ``other_processes`` reports it on its own host
        if listed != node_address(node)[0]:
            strange.append((group, node["id"], node_address(node)))
    with ThreadPoolExecutor(64) as pool:
        living = pool.map(lambda node: listens(node[2]), strange)
    for (group, name, (host, _)), lives in zip(strange, living, strict=True):
        if lives:
            yield (
                f"the cluster depends on {name} of {group} at {host}, which is running but not listed there in the inventory",
                "restore its entry, with its own node ID; to remove it permanently, run playbooks/remove_host.yml first",
            )


def majors(wanted: list[str], codename: str) -> dict[str, list[int]]:
    """Return the host's wanted and removed majors.

    The control node compares them across hosts, and reports invalid ones.
    """
    default = [OF_RELEASE[codename]] if codename in OF_RELEASE else []
    numbers = [int(major) for major in wanted if major.isdecimal()] or default
    return {"pg_versions": numbers, "pg_removed": removed(numbers)}


def other_processes(pageservers: list[list[int]], units: list[str], *, partial: bool) -> Iterator[Fault]:
    """Yield faults for a changed ``pageserver_processes`` that would leave a process on any host without firewall rules."""
    for ids in pageservers:
        if surplus := surplus_processes(units, [node_id for some in pageservers for node_id in some], ids[0]):
            yield (
                f"pageserver_processes is {len(ids)}, but it also has the pageservers {', '.join(map(str, surplus))}",
                "run playbooks/remove_processes.yml first, or restore the previous number",
            )
        installed = [f"pageserver@{node_id}.service" in units for node_id in ids]
        if partial and installed[0] and not all(installed):
            yield (
                f"pageserver_processes has grown to {len(ids)}, which needs new firewall rules on several hosts",
                "run site.yml without --tags and --limit",
            )


def taken_over(store: Mapping[str, str], epoch: int, *, take_over: bool) -> Iterator[Fault]:
    """Yield a fault if the bucket's cluster epoch shows that another cluster may have the bucket now."""
    try:
        known = fetch(store, "cluster_epoch")
    except OSError:  # ``examine`` says what is wrong; the cluster's own store is mended by this run
        return
    if fault := other_cluster(known, epoch, take_over=take_over):
        yield fault


def other_key(store: Mapping[str, str], fingerprint: str) -> Iterator[Fault]:
    """Yield a fault if the bucket was written with another password key.

    Tokens are derived from that key too, so none may be handed out with a wrong one.
    """
    try:
        problem = sealed_otherwise(read_cluster(fetch(store, "cluster.json")), fingerprint)
    except OSError:  # as in ``taken_over``
        return
    except ValueError as error:
        problem = str(error)
    if problem:
        yield f"the bucket {store['bucket']} does not match the inventory", problem


def empty_store(store: Mapping[str, str] | None, objects: str) -> bool:
    """Return whether the object store is known to have no data yet.

    ``objects`` is the directory of this host's own store.
    """
    try:
        return not has_pages(store) if store else bool(objects) and not Path(objects, "filerldb2").exists()
    except OSError:  # as in ``taken_over``; also a bucket that is still to be created
        return False


def left_behind(directory: str, units: Path = Path("/etc/systemd/system")) -> Iterator[Fault]:
    """Yield a fault if an object store that has run would not find its objects.

    Services would otherwise write to an empty store, and discard their WAL.
    """
    unit = units / "multi-user.target.wants/object_store.service"  # it is enabled when it has answered
    if unit.exists() and not Path(directory, "filerldb2").exists():
        before = re.findall(r"^ReadWritePaths=(.+)$", unit.read_text(), re.MULTILINE)[0]
        yield (
            f"the object store previously used {before}, and none of its objects is in {directory}",
            f"mount the disk that has them; or stop object_store.service and copy them (cp -aT {before} {directory}); or set "
            "object_store_data_dir to its previous value",
        )


def refusing(chains: str) -> list[str]:
    """Return the tables of ``nft list chains`` that drop incoming packets, except ours."""
    tables = re.split(r"^table ", chains, flags=re.MULTILINE)[1:]
    return [
        f"of nftables' table {name}"
        for table in tables
        if re.search(r"hook input .*policy drop", table) and (name := table.partition(" {")[0]) != "inet neon"
    ]


def has_user(name: str) -> bool:
    """Return whether the user exists. Checking that here spares each later run a remote command."""
    try:
        return bool(pwd.getpwnam(name))
    except KeyError:
        return False


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    use_proxies_of_services()
    p = module.params
    ahead_s = time.time() - p["asked_at"]
    own_store_runs = Path("/etc/systemd/system/object_store.service").exists()
    store = p["store"] or (p["own_store"] if own_store_runs else None)
    unreachable = examine(p["store"]) if p["store"] else None
    units = [path.name for path in Path("/etc/systemd/system").glob("*.service")]
    os_release = Path("/etc/os-release").read_text()
    codename = "".join(re.findall(r'(?m)^VERSION_CODENAME="?(\w+)', os_release))
    left_out = list(debian_upgrade(codename, p["cached_release"], p["pg_versions"]))
    floating, misplaced = floating_place(p["floating"])
    faults = [
        *left_out,
        *misplaced,
        *too_old(),
        *release(p["releases"], os_release),
        *processor(Path("/proc/cpuinfo").read_text()),
        *taken({int(port): variable for port, variable in p["ports"].items()}),
        *(mesh_port_taken(p["mesh_port"]) if p["mesh_address"] else ()),
        *disks(p["directories"], p["min_free_mib"]),
        *plain_disks(p["encrypted"]),
        *names(sorted({*p["addresses"], *p["peers"]})),
        *(firewalls() if p["firewall"] else ()),
        *moved(p["mesh_address"]),
        *other_processes(p["pageservers"], units, partial=p["partial"]),
        *(forgotten(**p["control_plane"]) if p["control_plane"] else ()),
        *([unreachable] if unreachable else []),
        *(left_behind(p["objects"]) if p["objects"] else ()),
        *(taken_over(store, p["cluster_epoch"], take_over=p["take_over"]) if store else ()),
        *(other_key(store, p["fingerprint"]) if store and p["fingerprint"] else ()),
    ]
    stores = any(map(STORING.fullmatch, units))
    busy = sorted(thing for thing, works in begun().items() if works)
    keys = "".join(path.read_text() for path in Path(p["config_dir"]).glob("tokens/keys.pem"))
    chains = [path.read_text() for path in sorted(Path(p["config_dir"]).glob("endpoints-*.crt"))]
    found = {"faults": faults, "stores": stores, "busy": busy, "token_keys": keys, "chains": chains}
    found |= {"runs": any(map(OURS.fullmatch, units)), "resolved": resolve(p["peers"]), "architecture": os.uname().machine}
    found["floating"] = floating | {"installed": Path(p["config_dir"], "floating-address").exists()}
    found["packages"] = [name for name in ("nftables", "wireguard-tools", "wireguard-go") if installed_version(name)]
    found["configured"] = sorted(map(str, Path(p["config_dir"]).glob("*")))
    found["needrestart"] = "".join(
        path.read_text(errors="replace") for path in Path("/etc/needrestart/conf.d").glob("neon.conf")
    )
    found["empty_store"] = not found["runs"] and not unreachable and empty_store(p["store"], p["objects"])
    # A default that the operator has not chosen would be reported again, as a major that every other host lacks.
    found |= {"pg_versions": [], "pg_removed": []} if left_out else majors(p["pg_versions"], codename)
    module.exit_json(ahead_s=ahead_s, asked_at=p["asked_at"], has_user=has_user(p["user"]), **found)


if __name__ == "__main__":
    main()
