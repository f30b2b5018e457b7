"""What is wrong with an inventory's settings of encryption at rest, of backups and of the mirror. No message contains a key."""

import re
from collections.abc import Iterator, Mapping
from typing import Any

from .neon_topology import ROLES, Groups, HostVars, machine

_STORING = ("safekeepers", "pageservers", "control_plane", "bucket_mirror")
_KEY, _COMMAND = "remote_storage_encryption_key", "remote_storage_encryption_key_command"


def problems(groups: Groups, hostvars: HostVars) -> Iterator[str]:
    yield from _of_encryption(groups, hostvars)
    members = groups.get("control_plane", [])
    for host in members[:1]:
        if hostvars[host].get("backup_branches") and (chosen := hostvars[host].get("backup_host", host)) not in members:
            yield f"backup_host is {chosen!r}: name a host of the group control_plane ({', '.join(members)})"
    mirrors = groups.get("bucket_mirror", [])
    if len(mirrors) > 1:
        yield f"group bucket_mirror has {len(mirrors)} hosts ({', '.join(mirrors)}): keep one"
    for host in mirrors[:1]:
        others = (other for role in ROLES if role != "bucket_mirror" for other in groups.get(role, []))
        if any(machine(hostvars, other) == machine(hostvars, host) for other in others):
            yield f"the mirror {host} shares a machine with the cluster, which must not have its credentials: give it its own"
        if not groups.get("control_plane") or hostvars[host].get("remote_storage_local_path"):
            yield "group bucket_mirror needs a control plane, and a bucket instead of remote_storage_local_path"
        yield from _of_mirror(hostvars[host])


def _of_encryption(groups: Groups, hostvars: HostVars) -> Iterator[str]:
    hosts = [hostvars[host] for group in _STORING for host in groups.get(group, [])]
    settings = {(str(some.get(_KEY) or "").strip().lower(), bool(some.get(_COMMAND))) for some in hosts}
    if len(settings) > 1:
        yield f"{_KEY} or {_COMMAND} differs between hosts: set it once, for all hosts"
    elif settings - {("", False)}:
        ((key, has_command),) = settings
        if key and has_command:
            yield f"{_KEY} and {_COMMAND} are both set: keep one"
        elif key and not re.fullmatch("[0-9a-f]{64}", key):
            yield f"{_KEY} is not 64 hexadecimal digits in quotes: generate one with openssl rand -hex 32"
        if not groups.get("control_plane"):
            yield "encryption at rest needs a host in the group control_plane, which repairs and destroys keys"
        if hosts[0].get("remote_storage_local_path"):
            yield "encryption at rest needs a bucket: with remote_storage_local_path, encrypt the disk instead"


def _of_mirror(variables: Mapping[str, Any]) -> Iterator[str]:
    def get(name: str) -> str:
        return str(variables.get(f"bucket_mirror_{name}") or "")

    if bool(get("bucket")) == bool(get("local_path")):
        yield "group bucket_mirror needs either bucket_mirror_bucket or bucket_mirror_local_path"
    elif get("local_path") and not re.fullmatch(r"/\S+", get("local_path")):
        yield f"bucket_mirror_local_path is {get('local_path')!r}: use an absolute path without spaces"
    elif get("bucket") and not (get("access_key") and get("secret_key")):
        yield "bucket_mirror_bucket needs bucket_mirror_access_key and bucket_mirror_secret_key"
    elif get("bucket") and get("access_key") == variables.get("remote_storage_access_key"):
        yield "bucket_mirror_access_key is the cluster's own key, with which the cluster could empty the mirror: use another"
    if bool(get("source_access_key")) != bool(get("source_secret_key")):
        yield "bucket_mirror_source_access_key and bucket_mirror_source_secret_key go together: set both, or neither"
    for name in ("retention", "interval"):
        if get(name) and not re.fullmatch(r"(\d+(\.\d+)? *(s|m|min|h|hours?|d|days?|w|weeks?) *)+", get(name)):
            yield f"bucket_mirror_{name} is {get(name)!r}: use a duration with its unit, such as 14d or 30s"
