#!/usr/bin/python
"""Find hosts of the cluster that a bucket belongs to, before another one takes its place."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_s3 import (
    NOTHING_THERE,
    STORE,
    fetch,
    has_pages,
    read_cluster,
    read_epoch,
    sealed_otherwise,
    use_proxies_of_services,
)

DOCUMENTATION = r"""
module: neon_former_hosts
short_description: Fail while a host of the bucket's previous cluster still responds, or is not fenced
description:
  - Two clusters on one bucket would compete for the tenants (split brain).
  - The bucket has the list of hosts that M(s3_bucket) keeps there. A machine that refuses a connection counts as up.
  - An unreachable host may come back. It then stops by itself, if the cluster that replaces it has a higher C(epoch).
  - Also fails if the bucket holds no cluster, or if its passwords were encrypted with another key.
  - Changes nothing, and needs nothing on the host that runs it.
options:
  store:
    description: The bucket, as M(neon_preflight) takes it.
    type: dict
    required: true
  ours:
    description: Addresses of the hosts in this inventory.
    type: list
    elements: str
    required: true
  others:
    description: Addresses of former hosts that now belong to other machines or are unused.
    type: list
    elements: str
    default: []
  epoch:
    description: The inventory's cluster_epoch.
    type: int
    required: true
  password_key:
    description: The fingerprint of this inventory's key for passwords.
    type: str
    default: ""
  timeout_s:
    description: How long a host may take to answer, in seconds.
    type: int
    default: 5
"""

EXAMPLES = r"""
- name: Refuse to recover while the old cluster answers
  neon_services.cluster.neon_former_hosts:
    store:
      endpoint: https://s3.example.org
      region: eu-central-1
      bucket: my-neon-bucket
      prefix: ""
      access_key: "{{ remote_storage_access_key }}"
      secret_key: "{{ remote_storage_secret_key }}"
    ours: [192.0.2.21, 192.0.2.22, 192.0.2.23]
    epoch: 2
"""

RETURN = r"""
former:
  description: The addresses of the former hosts.
  type: list
  returned: success
"""

ARGUMENTS = {
    "store": {
        "type": "dict",
        "required": True,
        "options": STORE,
    },
    "ours": {"type": "list", "elements": "str", "required": True},
    "others": {"type": "list", "elements": "str", "default": []},
    "epoch": {"type": "int", "required": True},
    "password_key": {"type": "str", "default": "", "no_log": False},
    "timeout_s": {"type": "int", "default": 5},
}
#: ssh, and a service of each kind: a firewall between the hosts may swallow what goes to some of them.
PORTS = (22, 5432, 7676, 9898)


def former_hosts(users: dict[str, Any], ours: list[str]) -> list[str]:
    """Return hosts that the bucket's list names and that are not ours. ``users`` is what cluster.json says."""
    return sorted({*users.get("hosts", []), *users.get("pageservers", [])} - {*ours})


def higher_epoch(known: int, former: list[str], epoch: int) -> int | None:
    """Return the epoch that the inventory needs to fence former hosts that come back, or None if it has that already."""
    needed = known + bool(former)
    return needed if epoch < needed else None


def answers(address: tuple[str, int], timeout_s: float) -> bool:
    """Return whether a machine may still exist at this address."""
    try:
        socket.create_connection(address, timeout_s).close()
    except (ConnectionRefusedError, socket.gaierror):  # of a name that is not found nobody can say that its host is gone
        return True
    except OSError:
        return False
    return True


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    use_proxies_of_services()
    p = module.params
    where = " below ".join(filter(None, (f"bucket {p['store']['bucket']}", p["store"]["prefix"])))
    try:
        users, epoch = read_cluster(fetch(p["store"], "cluster.json")), read_epoch(fetch(p["store"], "cluster_epoch"), 1)
        fault = None if users or has_pages(p["store"]) else NOTHING_THERE
    except (OSError, ValueError) as error:
        module.fail_json(msg=f"{where} cannot be read: {error}. Nothing was changed")
    if fault := fault or sealed_otherwise(users, p["password_key"]):
        module.fail_json(msg=f"{where}: {fault}. Nothing was changed")
    former = former_hosts(users, p["ours"])
    addresses = [(host, port) for host in former if host not in p["others"] for port in PORTS]
    with ThreadPoolExecutor(64) as pool:
        found = pool.map(lambda address: answers(address, p["timeout_s"]), addresses)
        living = sorted({host for (host, _), lives in zip(addresses, found, strict=True) if lives})
    number = higher_epoch(epoch, former, p["epoch"])
    line = f"Set cluster_epoch: {number} in the inventory, for all hosts: it fences the old hosts if they come back. "
    if living:
        module.fail_json(
            msg=f"the cluster that owns this bucket is not down: {', '.join(living)} still respond, or do not resolve in DNS. "
            "Power off these hosts, or two clusters will compete for the tenants (split brain). If an address now "
            "belongs to another machine or is unused, list it in remote_storage_other_hosts. "
            f"{line if number else ''}Nothing was changed"
        )
    if number:
        module.fail_json(msg=f"{line}Then run this again. Nothing was changed")
    module.exit_json(changed=False, former=former)


if __name__ == "__main__":
    main()
