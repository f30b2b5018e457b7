#!/usr/bin/python
"""Try, from the host that will use them, the services that the cluster needs and does not run itself."""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_formats import is_ipv4
from ..module_utils.neon_outside import Fault, alertmanager, directory, identity_provider, of_others
from ..module_utils.neon_s3 import STORE, Use, examine, use_proxies_of_services

DOCUMENTATION = r"""
module: neon_outside
short_description: Check the backups' target, the mirror's buckets, the Alertmanagers and the identity provider
description:
  - Runs all checks at the same time, also on a bare host. It returns the problems that it finds, and does not fail for them.
  - It writes one small object or file to each target and deletes it again, also in check mode.
options:
  user:
    description: The account of the services, which need not exist yet.
    type: str
    required: true
  backups:
    description: Where this host writes backups. Without it that check is skipped.
    type: dict
    suboptions:
      target: {description: "An absolute directory, or s3://BUCKET/PREFIX.", type: str, required: true}
      drill_directory: {description: Where the drill restores., type: str, required: true}
      endpoint: {description: URL of the S3 service; empty for AWS., type: str, default: ""}
      region: {description: Region of the bucket., type: str, default: us-east-1}
      access_key: {description: Access key., type: str, default: ""}
      secret_key: {description: Secret key., type: str, default: ""}
      ca_certificate: {description: PEM text of the CAs to trust instead of the system's., type: str, default: ""}
  mirror:
    description: The mirror that this host runs. Without it that check is skipped.
    type: dict
    suboptions:
      store: {description: "The mirror's bucket, with the keys of neon_preflight's C(store).", type: dict, required: true}
      directory: {description: A directory to use instead of that bucket., type: str, default: ""}
      source: {description: "The cluster's bucket in the same form, as the mirror reads it.", type: dict, required: true}
      has_source_keys: {description: Whether the mirror has keys of its own for that., type: bool, default: false}
  restores:
    description: Whether the run recovers from the mirror, which must then exist.
    type: bool
    default: false
  alertmanagers:
    description: Where this host sends alerts, each as HOST:PORT.
    type: list
    elements: str
    default: []
  issuer:
    description: The issuer URL of the OIDC provider; empty if there is none.
    type: str
    default: ""
  issuer_ca_certificate:
    description: PEM text of the CAs to trust for that provider instead of the system's.
    type: str
    default: ""
  pending:
    description: What the run has still to set up, and is therefore not checked.
    type: dict
    suboptions:
      network: {description: The network of the mesh., type: str, default: ""}
      endpoint: {description: URL of the cluster's own object store., type: str, default: ""}
      buckets: {description: "Buckets to be created, as endpoint and name.", type: list, elements: list, default: []}
"""

EXAMPLES = r"""
- name: Check an Alertmanager and a directory for backups
  neon_services.cluster.neon_outside:
    user: neon
    alertmanagers: [alerts.example.org:9093]
    backups: {target: /var/backups/neon, drill_directory: /var/tmp}
  become: true
  register: outside
  failed_when: outside.faults | length > 0
"""

RETURN = r"""
faults:
  description: Pairs of a problem and its fix, for each service that has any. C(settings) has mistakes of the inventory.
  returned: always
  type: dict
  sample: {backups: [[bucket copies does not exist, "create it, or correct backup_target"]]}
"""

_TEXT = {"type": "str", "default": ""}
ARGUMENTS = {
    "user": {"type": "str", "required": True},
    "backups": {
        "type": "dict",
        "options": {
            **{name: {"type": "str", "required": True} for name in ("target", "drill_directory")},
            **dict.fromkeys(("access_key", "secret_key"), _TEXT | {"no_log": True}),
            "endpoint": _TEXT,
            "region": {"type": "str", "default": "us-east-1"},
            "ca_certificate": _TEXT,
        },
    },
    "mirror": {
        "type": "dict",
        "options": {
            **{name: {"type": "dict", "required": True, "options": STORE} for name in ("store", "source")},
            "directory": _TEXT,
            "has_source_keys": {"type": "bool", "default": False},
        },
    },
    "restores": {"type": "bool", "default": False},
    "alertmanagers": {"type": "list", "elements": "str", "default": []},
    "issuer": _TEXT,
    "issuer_ca_certificate": _TEXT,
    "pending": {
        "type": "dict",
        "apply_defaults": True,
        "options": {"network": _TEXT, "endpoint": _TEXT, "buckets": {"type": "list", "elements": "list", "default": []}},
    },
}
Check = Callable[[], Fault | None]
_ENDPOINT = re.compile(r"|(?i:https?)://\S+")
#: ProtectHome and PrivateTmp hide these from the units of the backup and its drill.
_HIDDEN = re.compile(r"/(home|root|run/user|tmp|var/tmp)(/|$)")


def is_pending(address: str, pending: Mapping[str, Any]) -> bool:
    """Return whether only this run makes a URL, or a HOST:PORT, reachable."""
    host = re.split("[:/]", address.rpartition("://")[2])[0]
    try:
        in_mesh = is_ipv4(host) and ipaddress.ip_address(host) in ipaddress.ip_network(pending["network"])
    except ValueError:  # there is no mesh, or the control node reports its network
        in_mesh = False
    return in_mesh or (bool(address) and address.rstrip("/") == pending["endpoint"])


def backup_mistakes(backups: Mapping[str, str]) -> Iterator[Fault]:
    target, drill = backups["target"], backups["drill_directory"]
    if not re.match(r"/.|s3://[\w.:-]+(/|$)", target):
        yield f"backup_target is {target!r}", "use an absolute directory, or s3://BUCKET/PREFIX"
    elif target.startswith("s3://"):
        if not (backups["access_key"] and backups["secret_key"]):
            yield f"the backup_target {target} has no keys", "set backup_s3_access_key and backup_s3_secret_key"
        if not _ENDPOINT.fullmatch(backups["endpoint"]):
            yield f"backup_s3_endpoint is {backups['endpoint']!r}", "use a URL such as https://s3.example.org, or '' for AWS"
    elif backups["endpoint"]:
        yield f"backup_s3_endpoint is set, but backup_target is the directory {target}", "unset it, or use s3://BUCKET/PREFIX"
    is_temporary = drill.rstrip("/") in ("/tmp", "/var/tmp")  # the drill can work in the sandbox's own
    for variable, path in (("backup_target", target), ("backup_drill_directory", "" if is_temporary else drill)):
        if hidden := path.startswith("/") and _HIDDEN.match(os.path.realpath(path)):
            yield (
                f"{variable} is {path}, and the service's sandbox hides /{hidden[1]}",
                "choose another directory, such as one in /srv",
            )


def _of_backups(backups: Mapping[str, str], user: str, pending: Mapping[str, Any]) -> Iterator[Check]:
    yield partial(directory, backups["drill_directory"], "backup_drill_directory", "nobody", must_exist=True)
    if not backups["target"].startswith("s3://"):
        target = backups["target"], "backup_target", user
        yield lambda: of_others(*target) or directory(*target)
    elif not is_pending(backups["endpoint"], pending):
        bucket, _, prefix = backups["target"].removeprefix("s3://").partition("/")
        is_created = (backups["endpoint"].rstrip("/"), bucket) in {(url.rstrip("/"), name) for url, name in pending["buckets"]}
        use = Use("backup_s3", "backup_s3", "backup_target", must_exist=not is_created, conditionally=False, lists_uploads=True)
        yield partial(examine, {**backups, "bucket": bucket, "prefix": prefix}, use)


def _of_mirror(mirror: Mapping[str, Any], user: str, pending: Mapping[str, Any], *, restores: bool) -> Iterator[Check]:
    if mirror["directory"].startswith("/"):
        yield partial(directory, mirror["directory"], "bucket_mirror_local_path", user, must_exist=restores)
    for store, use in (
        (mirror["store"], Use("bucket_mirror", "bucket_mirror", "bucket_mirror_bucket", must_exist=restores)),
        (mirror["source"], Use(keys="bucket_mirror_source" if mirror["has_source_keys"] else "remote_storage", writes=False)),
    ):
        # The control node reports settings that are missing or malformed.
        is_complete = store["bucket"] and (store["secret_key"] or store["credential_process"])
        if is_complete and _ENDPOINT.fullmatch(store["endpoint"]) and not is_pending(store["endpoint"], pending):
            yield partial(examine, store, use)


def find_faults(p: Mapping[str, Any]) -> dict[str, list[Fault]]:
    """Return the faults by service. The checks run concurrently, so that the timeouts of several outages do not add up."""
    pending = p["pending"]
    mistakes = list(backup_mistakes(p["backups"])) if p["backups"] else []
    due: list[tuple[str, Check]] = []
    due += [("alertmanager", partial(alertmanager, one)) for one in p["alertmanagers"] if not is_pending(one, pending)]
    if p["backups"] and not mistakes:
        due += [("backups", check) for check in _of_backups(p["backups"], p["user"], pending)]
    if p["mirror"]:
        due += [("mirror", check) for check in _of_mirror(p["mirror"], p["user"], pending, restores=p["restores"])]
    if p["issuer"].startswith("https://") and not is_pending(p["issuer"], pending):  # the control node reports any other
        due.append(("identity_provider", partial(identity_provider, p["issuer"], p["issuer_ca_certificate"])))
    faults = {"settings": mistakes} if mistakes else {}
    with ThreadPoolExecutor(16) as pool:
        for service, running in [(service, pool.submit(check)) for service, check in due]:
            if fault := running.result():
                faults.setdefault(service, []).append(fault)
    return faults


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    use_proxies_of_services()
    module.exit_json(faults=find_faults(module.params))


if __name__ == "__main__":
    main()
