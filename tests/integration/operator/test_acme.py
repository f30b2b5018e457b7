"""The program of roles/endpoint_certificate with Debian's lego, against pebble and real services on loopback."""

import json
import re
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import Certificate, load_pem_x509_certificate

from filter_plugins.neon_acme import derived_key
from neon_services.local.control_plane import ZONE
from tests.harness.manual import REPOSITORY, documented
from tests.harness.ports import free_port
from tests.harness.waiting import wait_until
from tests.support.control_plane_support import Project, running_whole
from tests.support.pebble import TOKEN, Pebble

KEY = derived_key("0" * 64, ZONE)
DAY_S = 86400


@pytest.fixture
def pebble(tmp_path: Path) -> Pebble:
    return Pebble(tmp_path)


@pytest.fixture
def running(pebble: Pebble) -> Iterator[Pebble]:
    with pebble.running(DAY_S):
        yield pebble


def acme(pebble: Pebble, *arguments: object, status: int = 0, **changes: Any) -> subprocess.CompletedProcess[str]:
    settings = {"zone": ZONE, "server": pebble.server, "email": "ops@db.test", "provider": "httpreq", "key": KEY}
    settings |= {"environment": pebble.environment(pebble.server_ca), "arguments": pebble.arguments} | changes
    argv = ["/usr/bin/python3", "-I", "-S", REPOSITORY / "roles/endpoint_certificate/files/acme.py", *map(str, arguments)]
    done = subprocess.run(argv, input=json.dumps(settings), capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == status, done.stderr
    return done


def read(path: Path) -> Certificate:
    return load_pem_x509_certificate(path.read_bytes())


def presented(uri: str, roots: Path) -> bytes:
    """The certificate that a new client of this endpoint sees."""
    asked = psycopg.conninfo.conninfo_to_dict(uri)
    argv = ["openssl", "s_client", "-starttls", "postgres", "-connect", f"127.0.0.1:{asked['port']}", "-CAfile", str(roots)]
    shown = subprocess.run([*argv, "-servername", str(asked["host"])], input=b"", capture_output=True, check=True, timeout=60)
    return load_pem_x509_certificate(shown.stdout).public_bytes(Encoding.PEM)


def offered_expiry(control_plane: str) -> list[float]:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{control_plane}/metrics", timeout=10) as answer:
        return [float(value) for value in re.findall(rb"(?m)^control_plane_acme_not_after_seconds (.+)", answer.read())]


@pytest.mark.long
@pytest.mark.own_cluster
def test_a_client_verifies_before_and_after_a_renewal_and_its_session_stays(pebble: Pebble, tmp_path: Path) -> None:
    with running_whole("acme") as whole:
        control, installed = whole.control, whole.base / "tls/endpoints-test.crt"
        copy, urls = whole.base / "control_plane/certificate.pem", [f"http://127.0.0.1:{free_port()}/certificate"]
        urls.append(f"{control.url}/certificate")  # the first control plane is lost
        project = Project(whole, "shop")
        uri = project.uri().replace("sslmode=require", f"sslmode=verify-full&sslrootcert={pebble.roots}")
        with pebble.running(DAY_S):
            first = acme(pebble, "order").stdout
        with pytest.raises(psycopg.OperationalError, match="certificate verify failed"):
            psycopg.connect(uri)

        def shows(certificate: Certificate) -> None:
            """Of a direct name the compute presents it, and of a pooled one the proxy."""
            wanted = certificate.public_bytes(Encoding.PEM)
            for name in (uri, uri.replace(f".{ZONE}", f"-pooler.{ZONE}")):
                wait_until(lambda name=name: presented(name, pebble.roots) == wanted, "the new certificate", 120, interval=1)

        installed.write_text(first)
        (whole.base / "tls/server.key").write_text(KEY)
        (whole.base / "tls/server.crt").unlink()
        (whole.base / "tls/server.crt").symlink_to(installed)
        shows(read(installed))

        with psycopg.connect(uri) as session:
            backend = session.execute("SELECT pg_backend_pid(), txid_current()").fetchone()
            with pebble.running(4):
                acme(pebble, "renew", copy, *urls)
            short = read(copy)
            wait_until(lambda: time.time() > short.not_valid_before_utc.timestamp() + 2, "half of the certificate's life")
            # The hosts are not asked to copy that one, which would expire under the client.
            with pebble.running(DAY_S):
                acme(pebble, "renew", copy, *urls)
            renewed = read(copy)
            assert renewed != short and pebble.issued() == 3

            expiry = renewed.not_valid_after_utc.timestamp()
            wait_until(lambda: offered_expiry(control.url) == [expiry], "the control plane to offer the renewed certificate")
            assert urls[0] in acme(pebble, "fetch", installed.parent, *urls).stderr
            shows(renewed)
            assert project.query("SELECT 1", uri=f"{uri}&channel_binding=require") == [(1,)]
            assert session.execute("SELECT pg_backend_pid(), txid_current()").fetchone() == backend

        # Another control plane takes the certificate over, and orders none: no CA is running.
        acme(pebble, "renew", tmp_path / "other.pem", *urls)
        assert read(tmp_path / "other.pem") == renewed


def test_a_certificate_is_not_renewed_before_half_of_its_life(running: Pebble, tmp_path: Path) -> None:
    copy = tmp_path / "certificate.pem"
    copy.write_text("torn")
    acme(running, "renew", copy)
    first = read(copy)
    acme(running, "renew", copy)
    assert (read(copy), running.issued()) == (first, 1)


def test_the_challenge_can_be_at_another_provider_behind_a_cname(running: Pebble) -> None:
    running.alias(f"_acme-challenge.{ZONE}.", "challenge.elsewhere.test.")
    acme(running, "order")
    assert 'TXT challenge for Host "challenge.elsewhere.test."' in (running.directory / "pebble.log").read_text()


def test_a_failed_renewal_keeps_the_certificate(pebble: Pebble, tmp_path: Path) -> None:
    copy = tmp_path / "certificate.pem"
    with pebble.running(2):
        acme(pebble, "renew", copy)
        first = read(copy)
        wait_until(lambda: time.time() > first.not_valid_after_utc.timestamp(), "the certificate to be due")
        pebble.outage.touch()
        said = acme(pebble, "renew", copy, status=1).stderr
    assert read(copy) == first and "$HTTPREQ_PASSWORD is refused" in said and TOKEN not in said


def test_a_wrong_or_missing_credential_is_one_error_without_the_secret(running: Pebble) -> None:
    wrong = running.environment(running.server_ca) | {"HTTPREQ_PASSWORD": "a-mistyped-token"}
    [said] = acme(running, "order", status=1, environment=wrong).stderr.splitlines()
    assert "401" in said and "endpoint_certificate_acme_environment" in said and "a-mistyped-token" not in said
    del wrong["HTTPREQ_ENDPOINT"]
    [said] = acme(running, "order", status=1, environment=wrong).stderr.splitlines()
    assert "missing: HTTPREQ_ENDPOINT" in said and running.issued() == 0


@pytest.mark.parametrize("provider", ["cloudflare", "rout53"])
def test_a_provider_that_debian_lacks_is_named(running: Pebble, provider: str) -> None:
    [said] = acme(running, "order", status=1, provider=provider).stderr.splitlines()
    assert f"Debian's lego has no DNS provider '{provider}'" in said


def test_the_manuals_command_lists_a_providers_variables() -> None:
    assert "RFC2136_TSIG_SECRET" in subprocess.check_output(documented("lego dnshelp"), shell=True, text=True)
