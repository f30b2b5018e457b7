"""Whether this host can use an Alertmanager, an identity provider or a directory in the way that its service will.

Invariant: needs nothing that a bare host lacks, and leaves nothing behind.
"""

import http.client
import json
import os
import pwd
import re
import ssl
import stat
import subprocess
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

Fault = tuple[str, str]  # what is wrong, and its repair
TIMEOUT_S = 8  # as long as a control plane waits for the identity provider
_ANSWER_MAX_BYTES = 16 << 20  # an Alertmanager's status includes its whole configuration
_NOBODY = 65534


def _get(url: str, trusted: ssl.SSLContext | None = None) -> tuple[int, dict[str, Any]]:
    """GET a URL without a proxy, as the services do, and return the status and the JSON object, if any.

    Raises ConnectionError.
    """
    try:
        parts = urlsplit(url)
        if parts.scheme == "https":
            connection: http.client.HTTPConnection = http.client.HTTPSConnection(
                parts.netloc, timeout=TIMEOUT_S, context=trusted
            )
        else:
            connection = http.client.HTTPConnection(parts.netloc, timeout=TIMEOUT_S)
        with closing(connection):
            connection.request("GET", parts._replace(scheme="", netloc="").geturl(), headers={"Accept": "application/json"})
            answer = connection.getresponse()
            content = answer.read(_ANSWER_MAX_BYTES)
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise ConnectionError(f"{url} does not answer: {str(error).strip()}") from error
    try:
        body = json.loads(content)
    except ValueError:
        body = None
    return answer.status, body if isinstance(body, dict) else {}


def alertmanager(address: str) -> Fault | None:
    """Check an Alertmanager's address.

    Prometheus sends its alerts there by plain HTTP, without a password or a path prefix.
    """
    if not re.fullmatch(r"([\w.-]+|\[[\da-fA-F:.]+\])(:\d+)?", address):
        return f"monitoring_alertmanagers has {address!r}", "write it as HOST:PORT, without http:// or a path"
    url = f"http://{address}/api/v2/status"
    try:
        status, body = _get(url)
    except ConnectionError as error:
        return str(error), "start the Alertmanager and let this host reach it, or correct monitoring_alertmanagers"
    if status != 200 or "versionInfo" not in body:
        return (
            f"{url} answers with {status}, and not with an Alertmanager's status",
            "set monitoring_alertmanagers to an Alertmanager (usually port 9093) that needs no TLS, password or path prefix",
        )
    return None


def identity_provider(issuer: str, ca_certificate: str) -> Fault | None:
    """Check the provider's discovery document and keys.

    Only a sign-in can prove the client's ID, secret and redirect URI.
    """
    try:
        trusted = ssl.create_default_context(cadata=ca_certificate or None)
    except (ssl.SSLError, TypeError):
        return "control_plane_oidc_ca_certificate is not a PEM certificate", "set it to the text of the CA's certificate"
    try:
        return _discover(issuer, trusted)
    except ConnectionError as error:
        if isinstance(error.__cause__, ssl.SSLCertVerificationError):
            return (
                f"the certificate of {issuer} is not trusted ({error.__cause__.verify_message})",
                "set control_plane_oidc_ca_certificate to its CA's certificate, and use a name that the certificate covers",
            )
        return str(error), "let this host reach the provider without a proxy, or correct control_plane_oidc_issuer"


def _discover(issuer: str, trusted: ssl.SSLContext) -> Fault | None:
    url = f"{issuer.rstrip('/')}/.well-known/openid-configuration"
    status, document = _get(url, trusted)
    if status != 200 or "issuer" not in document:
        return (
            f"{url} answers with {status}, and not with a discovery document",
            "set control_plane_oidc_issuer to the provider's issuer URL, which has no /.well-known/",
        )
    if document["issuer"] != issuer:
        return (
            f"the provider calls itself {document['issuer']!r}, not {issuer!r}",
            "set control_plane_oidc_issuer to exactly that",
        )
    for name in ("authorization_endpoint", "token_endpoint", "jwks_uri"):
        if not str(document.get(name)).startswith("https://"):
            return f"{url} has no https:// address as {name}", "configure the provider with its public HTTPS address"
    status, key_set = _get(document["jwks_uri"], trusted)
    if status != 200 or not key_set.get("keys"):
        return f"{document['jwks_uri']} answers with {status}, and without signing keys", "let the provider publish its keys"
    return None


def of_others(path: str, variable: str, user: str) -> Fault | None:
    """Return a fault if the directory has files and another owner.

    The run would give it to ``user`` alone, and so lock out the users who have files in it.
    """
    place = Path(path)
    owners = {entry.pw_uid for entry in pwd.getpwall() if entry.pw_name == user}
    if place.is_dir() and place.stat().st_uid not in owners and any(one.name != "lost+found" for one in place.iterdir()):
        return f"{path} has files, and does not belong to the user {user}", f"name a new directory in it as {variable}"
    return None


def directory(path: str, variable: str, user: str, *, must_exist: bool = False) -> Fault | None:
    """Return a fault unless ``user`` can write to the directory once the run has created it. The user may not exist yet."""
    place = next(one for one in (Path(path), *Path(path).parents) if os.path.lexists(one))
    if must_exist and place != Path(path):
        return f"the directory {path} does not exist", f"create or mount it, or correct {variable}"
    if not place.is_dir():
        return f"{place} is not a directory", f"choose another {variable}"
    uid, gid = next(((entry.pw_uid, entry.pw_gid) for entry in pwd.getpwall() if entry.pw_name == user), (_NOBODY, _NOBODY))
    account: dict[str, Any] = (
        {} if uid == os.geteuid() else {"user": uid, "group": gid, "extra_groups": os.getgrouplist(user, gid)}
    )
    above = place.resolve().parent if place == Path(path) else place
    if subprocess.run(["test", "-x", above], check=False, **account).returncode:
        return f"the user {user} may not enter {above}", f"allow that with chmod o+x, or choose another {variable}"
    # Root may have no rights on a network file system, and needs none if the directory is ready.
    is_ready = place == Path(path) and (place.stat().st_uid, stat.S_IMODE(place.stat().st_mode)) == (uid, 0o700)
    write = ["sh", "-ec", 'file=$(mktemp -p "$0" .preflight-XXXXXXXX); rm "$file"', str(place)]
    done = subprocess.run(write, text=True, capture_output=True, check=False, cwd="/", **(account if is_ready else {}))
    if done.returncode:
        return (
            f"{place} is not writable ({done.stderr.rpartition(': ')[2].strip()})",
            f"make it writable, or choose another {variable}",
        )
    return None
