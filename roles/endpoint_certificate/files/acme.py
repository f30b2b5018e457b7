"""Order the endpoints' certificate with lego, and copy the newest one from the control planes.

    acme.py order < SETTINGS                prints a new certificate with its chain
    acme.py renew FILE URL... < SETTINGS    keeps a control plane's copy current, and orders when that is due
    acme.py fetch DIRECTORY URL...          keeps the certificates of a proxy or compute host current

The first order happens before a release is installed, so this program needs only Debian's Python, openssl and lego.

Invariants: a renewal keeps the key, so it replaces one public file, and no secret travels between hosts. A certificate is
replaced only by a newer one for the same key. No output has a value of the DNS provider's settings.
"""

import http.client
import json
import os
import re
import secrets
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

#: Less than the hour between the turns of two control planes, whose challenges would interfere.
ORDER_TIMEOUT_S = 45 * 60
_ASK_TIMEOUT_S = 10
_SECRET_LENGTH_MIN = 6  # shorter values are numbers and switches, and hiding them would garble the message


class Failure(Exception):
    """The message names the cause and the fix."""


@dataclass(frozen=True)
class Settings:
    zone: str
    server: str
    email: str
    provider: str
    environment: dict[str, str]
    arguments: list[str]
    key: str


@dataclass(frozen=True)
class Certificate:
    chain: str
    public_key: str
    not_before_s: float
    not_after_s: float

    @classmethod
    def parse(cls, chain: str) -> "Certificate":
        start, end, public_key = _openssl("x509", "-noout", "-startdate", "-enddate", "-pubkey", given=chain).split("\n", 2)
        not_before_s, not_after_s = (ssl.cert_time_to_seconds(line.partition("=")[2]) for line in (start, end))
        return cls(chain, public_key, not_before_s, not_after_s)

    @property
    def due_s(self) -> float:
        """Half of its life, which leaves three weeks for repairs even if it lasts only 45 days."""
        return (self.not_before_s + self.not_after_s) / 2


def _openssl(*arguments: str, given: str) -> str:
    done = subprocess.run(["openssl", *arguments], input=given, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Failure(f"openssl {arguments[0]} failed: {' '.join(done.stderr.splitlines()[:1])}")
    return done.stdout


def without_secrets(text: str, environment: Mapping[str, str]) -> str:
    """Put each variable's name in the place of its value. Some providers have their token in a URL, which errors quote."""
    for name, value in sorted(environment.items(), key=lambda item: -len(item[1])):
        if len(value) >= _SECRET_LENGTH_MIN:
            for spelling in (value, urllib.parse.quote_plus(value), urllib.parse.quote(value)):
                text = text.replace(spelling, f"${name}")
    return text


def _explain(output: str, settings: Settings) -> str:
    if "unrecognized DNS provider" in output:
        return (
            f"Debian's lego has no DNS provider {settings.provider!r}. Set endpoint_certificate_acme_provider to one of "
            "those in docs/operate/acme.md, which also says what to do if yours is missing"
        )
    # lego logs its progress first, and its error last. Each entry begins with the time.
    error = re.split(r"(?m)^\d{4}/\d\d/\d\d \d\d:\d\d:\d\d ", without_secrets(output, settings.environment))[-1]
    return (
        f"lego got no certificate for *.{settings.zone}: {' '.join(error.split())}. Check "
        f"endpoint_certificate_acme_environment against `lego dnshelp -c {settings.provider}`, and that this host reaches the "
        "DNS provider and the ACME server"
    )


def cname_setting(zone: str) -> dict[str, str]:
    """Keep lego from following a wildcard CNAME, which matches the challenge's name too and leads into another zone."""
    try:
        targets = {
            socket.getaddrinfo(f"{label}.{zone}.", None, flags=socket.AI_CANONNAME)[0][3]
            for label in ("_acme-challenge", secrets.token_hex(8))
        }
    except socket.gaierror:  # a name without an address does not lead to the proxies
        return {}
    return {"LEGO_DISABLE_CNAME_SUPPORT": "true"} if len(targets) == 1 else {}


def order(settings: Settings) -> Certificate:
    """Each order has a new ACME account. So there is no state to lose, and the CA always tests the DNS credentials."""
    with tempfile.TemporaryDirectory() as scratch:
        request = Path(scratch, "request.pem")
        name = f"subjectAltName=DNS:*.{settings.zone}"
        request.write_text(_openssl("req", "-new", "-key", "/dev/stdin", "-subj", "/", "-addext", name, given=settings.key))
        argv = ["lego", f"--path={scratch}", f"--csr={request}", f"--server={settings.server}", f"--email={settings.email}"]
        try:
            done = subprocess.run(
                [*argv, "--accept-tos", f"--dns={settings.provider}", *settings.arguments, "run"],
                env={"PATH": os.environ["PATH"], "HOME": scratch} | cname_setting(settings.zone) | settings.environment,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                errors="replace",
                timeout=ORDER_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise Failure(_explain(f"it did not finish in {ORDER_TIMEOUT_S} s", settings)) from None
        if done.returncode:
            raise Failure(_explain(done.stdout, settings))
        return Certificate.parse(Path(scratch, "certificates", f"_.{settings.zone.lower()}.crt").read_text())


def offered(urls: Sequence[str]) -> list[Certificate]:
    """Return what these places have. Any host may be lost, so one that fails is only logged."""
    opener, found = urllib.request.build_opener(urllib.request.ProxyHandler({})), []
    for url in urls:
        try:
            with opener.open(url, timeout=_ASK_TIMEOUT_S) as answer:
                found.append(Certificate.parse(answer.read().decode()))
        except (OSError, ValueError, http.client.HTTPException, Failure) as error:
            print(f"no certificate from {url}: {error}", file=sys.stderr)
    return found


def newest(certificates: Sequence[Certificate], public_key: str) -> Certificate | None:
    """Among equals it is the first."""
    fitting = (certificate for certificate in certificates if certificate.public_key == public_key)
    return max(fitting, key=lambda certificate: certificate.not_before_s, default=None)


def install(path: Path, certificate: Certificate) -> None:
    """After a power cut the file has the old certificate or the whole new one."""
    if path.exists() and path.read_bytes() == certificate.chain.encode():
        return
    staged = path.with_name(f".{path.name}.acme")
    with staged.open("w") as file:
        file.write(certificate.chain)
        file.flush()
        os.fchmod(file.fileno(), 0o644)
        os.fsync(file.fileno())
    staged.rename(path)
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
    print(f"{path} is now valid until {time.strftime('%F %T', time.gmtime(certificate.not_after_s))} UTC")


def renew(settings: Settings, path: Path, urls: Sequence[str]) -> None:
    """Order only if no other control plane has done so."""
    best = newest(offered([path.absolute().as_uri(), *urls]), _openssl("pkey", "-pubout", given=settings.key))
    if best is not None:
        install(path, best)
    if best is None or time.time() >= best.due_s:
        install(path, order(settings))


def fetch(directory: Path, urls: Sequence[str]) -> None:
    """The installed certificate says which key the host has, so this needs no access to that key."""
    found, unmatched = offered(urls), []
    for path in sorted(directory.glob("endpoints-*.crt")):
        current = Certificate.parse(path.read_text())
        best = newest(found, current.public_key)
        if best is None:
            unmatched.append(str(path))
        elif best.not_before_s > current.not_before_s:
            install(path, best)
    if unmatched:
        raise Failure(f"no control plane offers a certificate for the key of {', '.join(unmatched)}. If one runs, run site.yml")


def main() -> None:
    try:
        match sys.argv[1:]:
            case ["order"]:
                print(order(Settings(**json.load(sys.stdin))).chain, end="")
            case ["renew", path, *urls]:
                renew(Settings(**json.load(sys.stdin)), Path(path), urls)
            case ["fetch", directory, *urls]:
                fetch(Path(directory), urls)
            case _:
                sys.exit(__doc__)
    except (Failure, OSError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
