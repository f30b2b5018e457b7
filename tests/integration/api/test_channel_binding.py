"""No compute has the zone's key, and a login is still bound to the certificate that the client has seen."""

import base64
import select
import socket
import ssl
import subprocess
import threading
from contextlib import contextmanager

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

SSL_REQUEST = bytes.fromhex("0000000804d2162f")


@pytest.fixture(params=[False, True], ids=["plain", "kept"])
def project(new_project, request):
    made = new_project()
    made.api("PATCH", f"{made.path}/endpoints/{made.endpoint()['id']}", {"endpoint": {"keep_sessions": request.param}})
    return made


@contextmanager
def impostor(project, directory):
    """The port of a server with its own certificate, which relays one login to the proxy and names that certificate."""
    key, certificate, real = directory / "key", directory / "certificate", conninfo_to_dict(project.uri())
    make = [
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "rsa:2048",
        "-nodes",
        "-subj",
        "/CN=other",
        "-keyout",
        key,
        "-out",
        certificate,
    ]
    subprocess.run(make, check=True, capture_output=True)
    (serving := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(certificate, key)
    (asking := ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)).check_hostname = False
    asking.verify_mode = ssl.CERT_NONE
    claim = b"neon_proxy.certificate\0" + base64.b64encode(ssl.PEM_cert_to_DER_cert(certificate.read_text())) + b"\0\0"

    def relay(listener):
        with listener.accept()[0] as front, socket.create_connection(("127.0.0.1", int(real["port"]))) as back:
            assert front.recv(8) == SSL_REQUEST
            front.sendall(b"S")
            back.sendall(SSL_REQUEST)
            assert back.recv(1) == b"S"
            with (
                serving.wrap_socket(front, server_side=True) as client,
                asking.wrap_socket(back, server_hostname=real["host"]) as proxy,
            ):
                startup = client.recv(65536)[4:-1] + claim
                proxy.sendall((len(startup) + 4).to_bytes(4) + startup)
                while data := (ready := select.select([client, proxy], [], [])[0][0]).recv(65536):
                    (proxy if ready is client else client).sendall(data)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        (relaying := threading.Thread(target=relay, args=[listener], daemon=True)).start()
        yield listener.getsockname()[1]
        relaying.join()


def test_a_bound_login_works_although_no_compute_has_a_key(project):
    assert conninfo_to_dict(project.uri())["channel_binding"] == "require"
    assert project.query("show ssl") == [("off",)]
    files = [path for path in (project.whole.base / "compute_agent" / project.endpoint()["id"]).iterdir() if path.is_file()]
    assert files and not [path for path in files if b"PRIVATE KEY" in path.read_bytes()]


def test_a_server_with_another_certificate_cannot_relay_a_bound_login(project, tmp_path):
    with impostor(project, tmp_path) as port, pytest.raises(psycopg.OperationalError, match="channel binding"):
        psycopg.connect(project.uri(), port=port, gssencmode="disable")
    with impostor(project, tmp_path) as port:
        psycopg.connect(project.uri(), port=port, gssencmode="disable", channel_binding="disable").close()
