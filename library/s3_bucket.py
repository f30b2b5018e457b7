#!/usr/bin/python
"""Create a bucket, and verify that it can be used."""

from __future__ import annotations

import json
import os
import pwd
import secrets
import ssl
import subprocess
import sys
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_s3 import (
    ACCESS,
    NOTHING_THERE,
    THROTTLED_ATTEMPTS,
    THROTTLED_WAIT_S,
    content_md5,
    examine,
    fetch,
    has_pages,
    keys,
    other_cluster,
    read_cluster,
    sealed_otherwise,
    use_proxies_of_services,
)

DOCUMENTATION = r"""
module: s3_bucket
short_description: Create a bucket, and verify that it can be used
description:
  - Creates the bucket when it is not there, then writes, reads, lists and deletes one small object under the prefix.
  - Refuses a store that ignores conditional writes.
  - With the Python of an installed release it then makes every call of the services through their own client, among them a
    multipart upload of 8 MiB, ranges and a batch deletion. With another Python it warns that it cannot.
  - In check mode it only checks whether the bucket exists.
  - Records in the bucket which pageservers use it, and refuses others, which would take over a running cluster's tenants.
  - Needs boto3 in the Python that runs it.
options:
  bucket:
    description: Name of the bucket.
    type: str
    required: true
  region:
    description: Region of the bucket.
    type: str
    default: us-east-1
  endpoint:
    description: URL of the S3 service; empty for the provider's own.
    type: str
    default: ""
  access_key:
    description: Access key; empty with O(credential_process).
    type: str
    required: true
  secret_key:
    description: Secret key; empty with O(credential_process).
    type: str
    required: true
  session_token:
    description: Session token, if the keys are temporary.
    type: str
    default: ""
  credential_process:
    description: A command on the host that prints credentials as AWS's C(credential_process) does. It replaces the keys.
    type: str
    default: ""
  ca_certificate:
    description: The PEM text of the CAs that the store's certificate is checked against; empty for the system's.
    type: str
    default: ""
  user:
    description: The account of the services, as which their calls are made; empty for that of the module.
    type: str
    default: ""
  prefix:
    description: Key prefix under which the test object is written.
    type: str
    default: ""
  pageservers:
    description: Addresses of the cluster's pageservers.
    type: list
    elements: str
    default: []
  hosts:
    description: Addresses of all hosts that must be down before another cluster may use the bucket.
    type: list
    elements: str
    default: []
  password_key:
    description: The fingerprint of the key that encrypts passwords, which is recorded with the addresses.
    type: str
    default: ""
  epoch:
    description: The cluster epoch, which each disaster recovery raises. An epoch lower than the bucket's is refused.
    type: int
    default: 1
  runs:
    description: Whether the cluster runs already, and so has data that must be there.
    type: bool
    default: false
  take_over:
    description: Whether this cluster replaces the one that has used the bucket until now.
    type: bool
    default: false
  encrypted:
    description: Whether the cluster has a root key. Without one, an encrypted prefix is refused.
    type: bool
    default: false
  claim:
    description: Whether to record the cluster in the bucket, and refuse another one's.
    type: bool
    default: true
  timeout_s:
    description: How long a store that has just started may take to answer.
    type: int
    default: 60
"""

EXAMPLES = r"""
- name: Create a bucket in a store with a private CA, and verify that the services can use it
  neon_services.cluster.s3_bucket:
    endpoint: https://s3.example.org
    bucket: neon
    prefix: production
    access_key: "{{ remote_storage_access_key }}"
    secret_key: "{{ remote_storage_secret_key }}"
    ca_certificate: "{{ lookup('ansible.builtin.file', 's3-ca.pem') }}"
  vars:
    ansible_python_interpreter: "{{ neon_services_release_dir }}/bin/python3"
"""

RETURN = r"""
probed:
  description: Whether the calls of the services were made through their own client.
  type: bool
  returned: success
"""

ARGUMENTS = {
    "bucket": {"type": "str", "required": True},
    "region": {"type": "str", "default": "us-east-1"},
    "endpoint": {"type": "str", "default": ""},
    "access_key": {"type": "str", "required": True, "no_log": True},
    "secret_key": {"type": "str", "required": True, "no_log": True},
    **ACCESS,
    "user": {"type": "str", "default": ""},
    "prefix": {"type": "str", "default": ""},
    "pageservers": {"type": "list", "elements": "str", "default": []},
    "hosts": {"type": "list", "elements": "str", "default": []},
    "password_key": {"type": "str", "default": "", "no_log": False},
    "epoch": {"type": "int", "default": 1},
    "runs": {"type": "bool", "default": False},
    "take_over": {"type": "bool", "default": False},
    "encrypted": {"type": "bool", "default": False},
    "claim": {"type": "bool", "default": True},
    "timeout_s": {"type": "int", "default": 60},
}
PRESENT, ABSENT, FORBIDDEN = "present", "absent", "forbidden"
PROBE = "neon_services.storage_scrubber.probe"


class BucketError(Exception):
    """The bucket cannot be used; the message says why."""


def refuse(p: dict[str, Any]) -> None:
    """Raise BucketError when the store refuses these keys, or does not write conditionally."""
    fault = examine(p)
    if fault:
        raise BucketError(f"{fault[0]}: {fault[1]}")


def users(known: list[str], ours: list[str], *, take_over: bool, where: str) -> list[str]:
    """Return the pageservers to be noted as users of the bucket. Raises BucketError when it is another cluster's.

    A pageserver that is replaced leaves the others; only a cluster of which nobody is left needs the operator's word.
    """
    if known and ours and not set(known) & set(ours) and not take_over:
        raise BucketError(
            f"{where} is used by a cluster with the pageservers {', '.join(known)}, and none of them is in this inventory. Two "
            "clusters would compete for the tenants (split brain): choose another remote_storage_prefix or bucket. If the "
            "other cluster is permanently lost and this one replaces it, run playbooks/recover.yml"
        )
    return sorted(ours) or known


def note_users(client, p: dict[str, Any]) -> bool:
    """Record in the bucket which hosts use it, and return whether that has changed. Raises BucketError."""
    bucket, prefix = p["bucket"], p["prefix"]
    where = f"bucket {bucket}" + (f" below {prefix}" if prefix else "")
    # The epoch is written first: a recovery that is cut off in between asks for one more, and never leaves old hosts writing.
    found = {name: fetch(p, name) for name in ("cluster_epoch", "cluster.json")}
    if not found["cluster.json"] and p["runs"] and not has_pages(p):
        raise BucketError(f"{where}: {NOTHING_THERE}")
    if not p.get("encrypted") and fetch(p, "encryption"):
        raise BucketError(
            f"{where} is encrypted, or was migrated to an encrypted prefix, and the inventory has no root key: set "
            "remote_storage_encryption_key, with the remote_storage_prefix that belongs to it (docs/operate/encryption.md)"
        )
    if other := other_cluster(found["cluster_epoch"], p["epoch"], take_over=p["take_over"]):
        raise BucketError(f"{where}: {other[0]}. Repair: {other[1]}")
    try:
        known = read_cluster(found["cluster.json"])
    except ValueError as error:
        raise BucketError(f"{where}: {error}") from error
    pageservers = users(known.get("pageservers", []), p["pageservers"], take_over=p["take_over"], where=where)
    wanted = {"pageservers": pageservers, "hosts": p["hosts"]}
    if p["password_key"]:
        if fault := sealed_otherwise(known, p["password_key"]):
            raise BucketError(f"{where}: {fault}")
        wanted["password_key"] = p["password_key"]
    told = {"cluster_epoch": str(p["epoch"]).encode(), "cluster.json": json.dumps(wanted).encode()}
    for name in found:
        if told[name] != found[name]:
            key = f"{prefix.strip('/')}/{name}".lstrip("/")
            client.put_object(Bucket=bucket, Key=key, Body=told[name], ContentMD5=content_md5(told[name]))
    return told != found


def look(client, bucket: str, deadline: float, prefix: str = "") -> str:
    """Find out whether the bucket exists, waiting for a service that is starting."""
    from botocore.exceptions import BotoCoreError, ClientError

    limited = False
    while True:
        try:
            if limited:
                client.list_objects_v2(Bucket=bucket, Prefix=f"{prefix.strip('/')}/", MaxKeys=1)
            else:
                client.head_bucket(Bucket=bucket)
            return PRESENT
        except ClientError as error:
            status = error.response["ResponseMetadata"]["HTTPStatusCode"]
            if status == 403 and prefix.strip("/") and not limited:
                limited = True  # keys that are limited to the prefix may not ask for the bucket itself
                continue
            if status in (404, 403):
                return ABSENT if status == 404 else FORBIDDEN
            problem = str(error)
        except BotoCoreError as error:
            problem = str(error)
        if time.monotonic() > deadline:
            raise BucketError(f"the object store is unreachable: {problem}")
        time.sleep(0.5)


def prove(client, bucket: str, prefix: str, deadline: float) -> None:
    """Write, read, list and delete one object. A store that has just started may refuse writes for a moment."""
    from botocore.exceptions import BotoCoreError, ClientError

    key, content = f"{prefix.strip('/')}/verify-{secrets.token_hex(8)}".lstrip("/"), secrets.token_bytes(64)
    while True:
        try:
            client.put_object(Bucket=bucket, Key=key, Body=content, ContentMD5=content_md5(content))
            break
        except (BotoCoreError, ClientError) as error:
            if time.monotonic() > deadline:
                raise BucketError(f"writing to bucket {bucket} failed: {error}") from error
            time.sleep(0.5)
    try:
        if client.get_object(Bucket=bucket, Key=key)["Body"].read() != content:
            raise BucketError(f"bucket {bucket} returned other bytes than were written to {key}")
        if key not in [item["Key"] for item in client.list_objects_v2(Bucket=bucket, Prefix=key).get("Contents", [])]:
            raise BucketError(f"bucket {bucket} does not list {key}, which was just written")
    except (BotoCoreError, ClientError) as error:
        raise BucketError(f"reading from bucket {bucket} failed: {error}") from error
    finally:
        client.delete_object(Bucket=bucket, Key=key)


def has_probe() -> bool:
    """Return whether this interpreter belongs to a release that has the probe."""
    try:
        return find_spec(PROBE) is not None
    except ModuleNotFoundError:
        return False


def probe(p: dict[str, Any], scratch: Path, ca_file: str | None) -> list[str]:
    """Make the services' calls with their client, account and kind of credentials file, and return the warnings.

    Raises BucketError.
    """
    names = {"aws_access_key_id": "access_key", "aws_secret_access_key": "secret_key", "aws_session_token": "session_token"}
    if p["credential_process"]:
        names = {"credential_process": "credential_process"}
    credentials = scratch / "credentials"
    credentials.write_text("[default]\n" + "".join(f"{key} = {p[name]}\n" for key, name in names.items() if p[name]))
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "NEON_CLUSTER_"))}
    environment |= {"AWS_SHARED_CREDENTIALS_FILE": str(credentials), "AWS_CONFIG_FILE": os.devnull, "TMPDIR": str(scratch)}
    environment |= {"AWS_EC2_METADATA_DISABLED": "true"} | ({"AWS_CA_BUNDLE": ca_file} if ca_file else {})
    account = {}
    if p["user"]:
        try:
            found = pwd.getpwnam(p["user"])
        except KeyError:
            raise BucketError(f"there is no user {p['user']} on this host yet: run site.yml without --tags") from None
        for path in (*scratch.iterdir(), scratch):
            os.chown(path, found.pw_uid, found.pw_gid)
        account = {"user": found.pw_uid, "group": found.pw_gid, "extra_groups": os.getgrouplist(p["user"], found.pw_gid)}
        environment["HOME"] = found.pw_dir
    table = {"bucket_name": "bucket", "bucket_region": "region", "prefix_in_bucket": "prefix", "endpoint": "endpoint"}
    text = ", ".join(f"{key} = {json.dumps(p[name], ensure_ascii=False)}" for key, name in table.items() if p[name])
    command = [sys.executable, "-m", PROBE, f"--remote-storage={{ {text} }}"]
    done = subprocess.run(command, env=environment, cwd="/", text=True, capture_output=True, check=False, **account)
    if done.returncode:
        raise BucketError(f"the services cannot use bucket {p['bucket']}: {done.stderr.strip()}")
    return done.stdout.splitlines()


def connect(p: dict[str, Any], ca_file: str | None) -> Any:
    """Return a boto3 client. Raises OSError."""
    import boto3
    from botocore.config import Config

    def wait_when_throttled(response: Any, attempts: int, **_: Any) -> float | None:
        return THROTTLED_WAIT_S if response and response[0].status_code == 429 and attempts < THROTTLED_ATTEMPTS else None

    options = {"retries": {"max_attempts": 1}, "connect_timeout": 5, "read_timeout": 15}
    options |= {"request_checksum_calculation": "when_required", "response_checksum_validation": "when_required"}
    access_key, secret_key, token = keys(p)
    client = boto3.client(
        "s3",
        region_name=p["region"],
        endpoint_url=p["endpoint"] or None,
        aws_access_key_id=access_key,
        aws_secret_access_key=secret_key,
        aws_session_token=token or None,
        verify=ca_file or ssl.get_default_verify_paths().cafile,
        config=Config(**options, s3={"addressing_style": "path"} if p["endpoint"] else {}),
    )
    client.meta.events.register_first("needs-retry.s3", wait_when_throttled)
    return client


def ensure(module: AnsibleModule, scratch: Path) -> dict[str, bool]:
    """Bring the bucket to its desired state, and return the module's result. Raises BucketError, OSError."""
    p, ca_file = module.params, None
    if p["ca_certificate"]:
        ca_file = str(scratch / "ca.pem")
        Path(ca_file).write_text(p["ca_certificate"])
    client = connect(p, ca_file)
    deadline = time.monotonic() + p["timeout_s"]
    try:
        state = look(client, p["bucket"], deadline, p["prefix"])
    except BucketError:
        refuse(p)  # it names the setting to correct
        raise
    if state == FORBIDDEN:
        refuse(p)
    if module.check_mode:
        return {"changed": state == ABSENT, "probed": False}
    if state == ABSENT:
        elsewhere = {} if p["endpoint"] or p["region"] == "us-east-1" else {"LocationConstraint": p["region"]}
        client.create_bucket(Bucket=p["bucket"], **({"CreateBucketConfiguration": elsewhere} if elsewhere else {}))
    prove(client, p["bucket"], p["prefix"], deadline)
    refuse(p)
    probed = has_probe()
    for warning in probe(p, scratch, ca_file) if probed else [f"{sys.executable} has no {PROBE}: only basic calls were tried"]:
        module.warn(warning)
    return {"changed": (p["claim"] and note_users(client, p)) or state == ABSENT, "probed": probed}


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    use_proxies_of_services()
    try:
        from boto3.exceptions import Boto3Error
        from botocore.exceptions import BotoCoreError, ClientError
    except ImportError as error:
        module.fail_json(msg=f"boto3 is missing: run this with the Python of an installed release ({error})")
    try:
        with tempfile.TemporaryDirectory(prefix="neon-bucket-") as scratch:
            result = ensure(module, Path(scratch))
    except (BucketError, OSError) as error:
        module.fail_json(msg=str(error))
    except (Boto3Error, BotoCoreError, ClientError) as error:
        module.fail_json(
            msg=f"bucket {module.params['bucket']}: {error}. See docs/operate/object-storage.md for what the keys need"
        )
    module.exit_json(**result)


if __name__ == "__main__":
    main()
