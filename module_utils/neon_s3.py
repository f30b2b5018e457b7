"""One signed request to an S3 service with the standard library alone, and what its refusal means.

Invariant: needs nothing that is not on a bare host, so that the object store can be tried before anything is installed.
"""

import base64
import functools
import hashlib
import hmac
import json
import os
import re
import secrets
import shlex
import ssl
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Mapping
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from http.client import HTTPException
from pathlib import Path
from typing import Any

CLOCK_LIMIT_S = 300  # stores refuse signatures from 15 minutes on
Fault = tuple[str, str]  # what is wrong, and its repair
NOTHING_THERE = (
    "the cluster's data are not there: correct remote_storage_bucket or remote_storage_prefix. To move them, copy all objects"
)
#: R2 takes one write a second to a key, and answers 429 to others.
THROTTLED_WAIT_S, THROTTLED_ATTEMPTS = 1.1, 6
PROCESS_TIMEOUT_S = 20
#: The arguments for temporary credentials and a private CA.
ACCESS = {
    "session_token": {"type": "str", "default": "", "no_log": True},
    "credential_process": {"type": "str", "default": ""},
    "ca_certificate": {"type": "str", "default": ""},
}
#: A bucket among a module's arguments.
STORE = {
    **{name: {"type": "str", "required": True} for name in ("endpoint", "region", "bucket", "prefix")},
    **{name: {"type": "str", "required": True, "no_log": True} for name in ("access_key", "secret_key")},
    **ACCESS,
}


class SettingError(OSError):
    """No request can be made with the store's settings. The exception's arguments are a Fault."""

    def __str__(self) -> str:
        return ": ".join(self.args)


@dataclass(frozen=True)
class Answer:
    """The object store's response. ``ahead_s`` is how far this host's clock is ahead of the store's."""

    status: int
    code: str = ""
    ahead_s: float = 0
    content: bytes = b""  #: its beginning


@dataclass(frozen=True)
class Use:
    """A service's needs of its bucket, and the inventory variables that a suggested fix names."""

    store: str = "remote_storage"  #: how the variables of the endpoint, the region and the CA begin
    keys: str = "remote_storage"  #: how those of the keys begin
    bucket: str = "remote_storage_bucket"
    must_exist: bool = False  #: otherwise the run creates it
    writes: bool = True
    conditionally: bool = True  #: the store must refuse to replace an object when it is asked to
    lists_uploads: bool = False  #: the service cannot work without a list of the unfinished multipart uploads


OF_THE_CLUSTER = Use()


def use_proxies_of_services(systemd: Path = Path("/run/systemd/system")) -> None:
    """Replace the login's HTTP proxies in this process with those that systemd gives every service, which are usually none.

    Otherwise a check would reach the store by another way than the services do.
    """
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    if systemd.exists():
        shown = json.loads(subprocess.check_output(["systemctl", "show-environment", "--output=json"]))
        os.environ.update({name: value for name, value in shown.items() if name.lower().endswith("_proxy")})


def signature(secret_key: str, scope: str, text: str) -> str:
    """Sign ``text`` with AWS Signature Version 4. ``scope`` is date/region/service/aws4_request."""
    key = f"AWS4{secret_key}".encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    return hmac.digest(key, text.encode(), "sha256").hex()


@functools.cache
def _keys_from(command: str) -> tuple[str, str, str]:
    repair = "correct remote_storage_credential_process, and install its program on this host first"
    if "\n" in command:
        raise SettingError("the credential process has more than one line", repair)
    try:
        done = subprocess.run(shlex.split(command), stdin=subprocess.DEVNULL, capture_output=True, timeout=PROCESS_TIMEOUT_S)
    except (OSError, ValueError, subprocess.TimeoutExpired) as error:
        raise SettingError(f"the credential process cannot be run ({error})", repair) from error
    if done.returncode:
        said = done.stderr.decode(errors="replace").strip()[-200:]
        raise SettingError(f"the credential process ended with status {done.returncode} ({said})", repair)
    try:
        answer = json.loads(done.stdout)
        return answer["AccessKeyId"], answer["SecretAccessKey"], answer.get("SessionToken") or ""
    except (ValueError, TypeError, KeyError):  # its output may hold a secret, and is not shown
        raise SettingError("the credential process prints no JSON with AccessKeyId and SecretAccessKey", repair) from None


def keys(store: Mapping[str, str]) -> tuple[str, str, str]:
    """Return the access key, secret key and session token, from the credential process if there is one.

    Raises SettingError.
    """
    if store.get("credential_process"):
        return _keys_from(store["credential_process"].strip())
    return store["access_key"], store["secret_key"], store.get("session_token") or ""


@functools.cache
def _trusting(ca_certificate: str, variables: str) -> ssl.SSLContext:
    try:
        return ssl.create_default_context(cadata=ca_certificate or None)
    except (ssl.SSLError, ValueError, TypeError) as error:
        repair = "set it to the text of the CA's certificate, not its path: \"{{ lookup('file', 'ca.pem') }}\""
        raise SettingError(f"{variables}_ca_certificate is not a PEM certificate", repair) from error


def _open(asked: urllib.request.Request, timeout_s: float, ca_certificate: str) -> Any:
    """Send the request, waiting while the store throttles, and return a successful response.

    Raises OSError, which includes HTTPError.
    """
    attempts = 1
    while True:
        try:
            return urllib.request.urlopen(asked, timeout=timeout_s, context=_trusting(ca_certificate, OF_THE_CLUSTER.store))
        except urllib.error.HTTPError as error:
            if error.code != 429 or attempts == THROTTLED_ATTEMPTS:
                raise
            error.close()
        attempts += 1
        time.sleep(THROTTLED_WAIT_S)


def content_md5(body: bytes) -> str:
    """Return the value of Content-MD5, without which a bucket with Object Lock refuses an upload."""
    return base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()


def request(method: str, url: str, store: Mapping[str, str], body: bytes = b"", **headers: str) -> urllib.request.Request:
    """Build a signed request. ``store`` has region, access_key and secret_key."""
    moment = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    parts = urllib.parse.urlsplit(url)
    digest = hashlib.sha256(body).hexdigest()
    signed = {"host": parts.netloc, "x-amz-content-sha256": digest, "x-amz-date": moment}
    if body:  # urllib would add one, and Ceph refuses a Content-Type that is not signed
        signed |= {"content-type": "application/octet-stream", "content-md5": content_md5(body)}
    signed |= {name.lower(): value for name, value in headers.items()}
    access_key, secret_key, token = keys(store)
    if token:
        signed["x-amz-security-token"] = token
    signed = dict(sorted(signed.items()))
    names = ";".join(signed)
    lines = [method, parts.path or "/", parts.query, *(f"{name}:{value}" for name, value in signed.items()), "", names, digest]
    scope = f"{moment[:8]}/{store['region']}/s3/aws4_request"
    text = "\n".join(["AWS4-HMAC-SHA256", moment, scope, hashlib.sha256("\n".join(lines).encode()).hexdigest()])
    credential = f"Credential={access_key}/{scope}, SignedHeaders={names}"
    signed["authorization"] = f"AWS4-HMAC-SHA256 {credential}, Signature={signature(secret_key, scope, text)}"
    return urllib.request.Request(url, data=body or None, headers=signed, method=method)


def ask(asked: urllib.request.Request, timeout_s: float = 10, ca_certificate: str = "") -> Answer:
    """Return the store's answer, whatever it is. Raises OSError when there is none."""
    try:
        with _open(asked, timeout_s, ca_certificate) as answer:
            return Answer(answer.status, content=answer.read(1024))
    except urllib.error.HTTPError as error:
        code = re.search(rb"<Code>(\w+)</Code>", error.read())
        date = error.headers.get("Date")
        ahead_s = time.time() - parsedate_to_datetime(date).timestamp() if date else 0
        return Answer(error.code, code[1].decode() if code else "", ahead_s)


def bucket_url(store: Mapping[str, str]) -> str:
    """Return the bucket's URL. Without an endpoint, the bucket is at AWS."""
    endpoint = store["endpoint"] or f"https://s3.{store['region']}.amazonaws.com"
    return f"{endpoint.rstrip('/')}/{store['bucket']}"


def _object_url(store: Mapping[str, str], name: str) -> str:
    key = f"{store['prefix'].strip('/')}/{name}".lstrip("/")
    return f"{bucket_url(store)}/{urllib.parse.quote(key)}"


def fetch(store: Mapping[str, str], name: str, timeout_s: float = 10) -> bytes:
    """Return an object below the prefix, or b"" if there is none. Raises OSError, which includes HTTPError."""
    try:
        with _open(request("GET", _object_url(store, name), store), timeout_s, store.get("ca_certificate", "")) as answer:
            return answer.read()
    except urllib.error.HTTPError as error:
        if error.code == 404:
            return b""
        raise


def has_pages(store: Mapping[str, str], timeout_s: float = 10) -> bool:
    """Return whether a pageserver has ever written below the prefix. Raises OSError."""
    below = urllib.parse.quote(f"{store['prefix'].strip('/')}/pageserver/".lstrip("/"), safe="")
    url = f"{bucket_url(store)}?list-type=2&max-keys=1&prefix={below}"
    with _open(request("GET", url, store), timeout_s, store.get("ca_certificate", "")) as answer:
        return b"<Key>" in answer.read()


def read_cluster(content: bytes) -> dict[str, Any]:
    """Parse cluster.json, which people edit, or return {} if there is none. Raises ValueError with the fix."""
    try:
        return {**json.loads(content or "{}")}
    except (ValueError, TypeError) as error:
        raise ValueError(
            f"the object cluster.json there is not a JSON object ({error}): correct it. If the cluster is running, you can "
            "also delete it: site.yml writes it again"
        ) from error


def sealed_otherwise(cluster: Mapping[str, Any], password_key: str) -> str | None:
    """Return a message if the bucket's cluster.json has the fingerprint of another password key, or else None."""
    if cluster.get("password_key", password_key) == password_key:
        return None
    return (
        "its passwords were encrypted with another control_plane_password_key: use that one. Only if it is permanently lost, "
        "remove password_key from the object cluster.json there: the data are then recovered, and passwords must be reset"
    )


def read_epoch(content: bytes, without: int) -> int:
    """Return the number in the object cluster_epoch, or ``without`` if there is no object.

    Raises ValueError with the fix.
    """
    try:
        return int(content or without)
    except ValueError as error:
        raise ValueError(
            "the object cluster_epoch there is not a number, so services write nothing to the bucket: set it to the "
            "cluster_epoch of the running cluster"
        ) from error


def other_cluster(known: bytes, epoch: int, *, take_over: bool) -> Fault | None:
    """Return the fault if the bucket's object cluster_epoch has another number than the inventory.

    Without one the cluster is new, or of an older release, whose services look at none.
    """
    try:
        theirs = read_epoch(known, epoch)
    except ValueError as error:
        fault, _, repair = str(error).partition(": ")
        return fault, repair
    if theirs > epoch:
        return (
            f"this cluster was recovered on other hosts: its bucket has cluster_epoch {theirs}, and this inventory {epoch}",
            f"if it was recovered on these hosts, set cluster_epoch: {theirs}; if not, it must not run here (split brain)",
        )
    if epoch > theirs and not take_over:
        return (
            f"cluster_epoch is {epoch}, but the cluster that owns the bucket has {theirs}: all its services would stop",
            f"set cluster_epoch: {theirs}; raise it only for playbooks/recover.yml",
        )
    return None


def refusal(answer: Answer, bucket: str, use: Use = OF_THE_CLUSTER) -> Fault | None:
    """Explain why the store refuses this host the bucket. A wrong clock looks like a wrong key, and is told apart here."""
    if answer.code == "RequestTimeTooSkewed" or (answer.status == 403 and abs(answer.ahead_s) > CLOCK_LIMIT_S):
        return (
            f"the clock is {answer.ahead_s:+.0f} s off the object store's, which therefore rejects every signature",
            "set the clock (timedatectl set-ntp true); the keys may be right",
        )
    if answer.code in ("InvalidAccessKeyId", "SignatureDoesNotMatch"):
        return f"the object store rejects the keys ({answer.code})", f"correct {use.keys}_access_key and _secret_key"
    if answer.code in ("ExpiredToken", "InvalidToken") and use.keys == OF_THE_CLUSTER.keys:
        return (
            f"the object store refuses the session token ({answer.code})",
            "renew remote_storage_session_token and its keys, or set remote_storage_credential_process, which renews them",
        )
    if answer.status == 403 and answer.code:  # without a code, it is no object store
        return (
            f"bucket {bucket} belongs to another account, or the keys have no access to it",
            f"choose another {use.bucket}, or other keys in {use.keys}_access_key and _secret_key",
        )
    if answer.code == "NoSuchBucket":
        return (f"bucket {bucket} does not exist", f"create it, or correct {use.bucket}") if use.must_exist else None
    if answer.status != 200:
        return (
            f"the object store answers with {answer.status} {answer.code}".strip(),
            f"correct {use.store}_endpoint or {use.store}_region",
        )
    return None


def examine(store: Mapping[str, str], use: Use = OF_THE_CLUSTER) -> Fault | None:
    """Return the fault that keeps this host from using the bucket, or None.

    ``store`` also has the endpoint, bucket and prefix.
    """
    bucket = bucket_url(store)
    below = urllib.parse.quote(f"{store['prefix'].strip('/')}/".lstrip("/"), safe="")  # the keys may be limited to it
    ca_certificate = store.get("ca_certificate", "")
    try:
        _trusting(ca_certificate, use.store)
        answer = ask(request("GET", f"{bucket}?list-type=2&max-keys=1&prefix={below}", store), ca_certificate=ca_certificate)
        if answer.status != 200:
            return refusal(answer, store["bucket"], use)
        if use.lists_uploads:
            answer = ask(request("GET", f"{bucket}?prefix={below}&uploads=", store), ca_certificate=ca_certificate)
            if answer.status != 200:
                return (
                    f"a request for the multipart uploads of bucket {store['bucket']} returns {answer.status} {answer.code}",
                    f"allow the keys to list and abort them, or set other keys in {use.keys}_access_key and _secret_key",
                )
        return _try_an_object(store, use) if use.writes else None
    except SettingError as error:
        return error.args
    except (OSError, HTTPException) as error:
        reason = getattr(error, "reason", None) or error
        if isinstance(reason, ssl.SSLCertVerificationError):
            return (
                f"the certificate of the object store at {bucket.rpartition('/')[0]} is not trusted ({reason.verify_message})",
                f"set {use.store}_ca_certificate to its CA's certificate, and use a name that the store's certificate covers",
            )
        return (
            f"the object store at {bucket.rpartition('/')[0]} is unreachable: {str(reason).strip()}",
            f"correct {use.store}_endpoint, or let this host reach it",
        )


def _try_an_object(store: Mapping[str, str], use: Use) -> Fault | None:
    """Write, read and delete one. Raises OSError and HTTPException."""
    url, content = _object_url(store, f"preflight-{secrets.token_hex(8)}"), secrets.token_bytes(8)

    def send(method: str, body: bytes = b"", **headers: str) -> Answer:
        return ask(request(method, url, store, body, **headers), ca_certificate=store.get("ca_certificate", ""))

    once = {"If-None-Match": "*"} if use.conditionally else {}
    first = send("PUT", content, **once)
    second = send("PUT", content, **once) if once else None
    read, deleted = send("GET"), send("DELETE")
    if second and (first.status == 501 or (first.status == 200 and second.status != 412)):
        return (
            f"the object store {'refuses' if first.status == 501 else 'ignores'} conditional writes (If-None-Match)",
            "use a store that supports conditional writes: otherwise two control planes would overwrite each other. "
            "Older Ceph supports them only in a bucket without versioning",
        )
    for verb, answer in (("write", first), ("read", read), ("delete", deleted)):
        if answer.status == 403:
            return (
                f"the keys may list bucket {store['bucket']}, but not {verb} its objects",
                f"allow them to get, put and delete objects, or set other keys in {use.keys}_access_key and _secret_key",
            )
        if answer.status not in (200, 204):
            return (
                f"a request to {verb} an object of bucket {store['bucket']} returns {answer.status} {answer.code}".strip(),
                f"see the store's log, and check {use.store}_endpoint",
            )
    if read.content != content:
        return f"bucket {store['bucket']} does not return what was written to it", f"set {use.store}_endpoint to an S3 service"
    return None
