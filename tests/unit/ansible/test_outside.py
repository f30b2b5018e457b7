"""The checks of the backups' target, the mirror, the Alertmanagers and the identity provider, against servers on loopback."""

import base64
import json
import os
import pwd
import re
import socket
import ssl
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import yaml
from ansible.module_utils.common.arg_spec import ArgumentSpecValidator

from neon_services.local.certificates import Authority
from tests.harness.s3_store import Store, running_store
from tests.unit.ansible.conftest import ROOT

Load = Callable[[str], ModuleType]
Faults = Callable[..., dict[str, str]]
Pages = dict[str, tuple[int, Any]]
USER = "nobody" if os.geteuid() == 0 else pwd.getpwuid(os.geteuid()).pw_name
DISCOVERY = "/realm/.well-known/openid-configuration"
TOPOLOGY = {"object_store_endpoint": None}
CLOSED = "127.0.0.1:9"


@pytest.fixture
def faults(load: Load) -> Faults:
    """All that the module says of each service, as one text."""
    module = load("library/neon_outside.py")

    def find(**arguments: Any) -> dict[str, str]:
        checked = ArgumentSpecValidator(module.ARGUMENTS).validate({"user": USER} | arguments)
        assert not checked.error_messages
        found = module.find_faults(checked.validated_parameters)
        return {service: "\n".join(map(". ".join, pairs)) for service, pairs in found.items()}

    return find


@pytest.fixture
def filters(load: Load) -> ModuleType:
    return load("filter_plugins/neon_faults.py")


@pytest.fixture
def store() -> Iterator[Store]:
    with running_store() as server:
        yield server


@pytest.fixture
def certificate(tmp_path: Path) -> tuple[tuple[Path, Path], str]:
    """A server's certificate with its key, and the text of its CA's."""
    authority = Authority(tmp_path)
    authority.install(tmp_path)
    return (tmp_path / "server.crt", tmp_path / "server.key"), authority.ca_file.read_text()


@contextmanager
def serving(
    pages: Pages, certificate: tuple[Path, Path] | None = None, otherwise: tuple[int, Any] = (404, "")
) -> Iterator[str]:
    """HOST:PORT of a web server. A body that is no text is sent as JSON."""

    class Handler(BaseHTTPRequestHandler):
        def answer(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, body = pages.get(self.path, otherwise)
            self.send_response(status)
            self.end_headers()
            self.wfile.write((body if isinstance(body, str) else json.dumps(body)).encode())

        do_GET = do_PUT = do_DELETE = answer

        def log_message(self, format: str, *arguments: object) -> None:
            """Quietly."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*certificate)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def s3_error(status: int, code: str) -> tuple[int, str]:
    return status, f"<Error><Code>{code}</Code></Error>"


def to_bucket(endpoint: str, **changes: str) -> dict[str, str]:
    keys = {"access_key": "A", "secret_key": "S"}
    return {"target": "s3://copies/my neon", "drill_directory": "/var/tmp", "endpoint": endpoint} | keys | changes


def test_backups_need_no_conditional_writes_and_no_rights_outside_their_prefix(faults: Faults, store: Store) -> None:
    store.conditions, store.listable, store.writable = "refuse", "my neon/", "my neon/"
    assert faults(backups=to_bucket(store.url, drill_directory="/tmp/")) == {}
    assert store.requests["PutObject"] == 1 and store.objects == {}


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (s3_error(404, "NoSuchBucket"), "bucket copies does not exist. create it, or correct backup_target"),
        (s3_error(403, "SignatureDoesNotMatch"), "correct backup_s3_access_key and _secret_key"),
        (s3_error(403, "AccessDenied"), "another backup_target"),
        (s3_error(400, "AuthorizationHeaderMalformed"), "backup_s3_region"),
        (s3_error(301, "PermanentRedirect"), "backup_s3_region"),
        ((200, "<html>Welcome</html>"), "set backup_s3_endpoint to an S3 service"),
    ],
)
def test_a_refusal_names_the_variables_of_the_backups(faults: Faults, answer: tuple[int, str], said: str) -> None:
    with serving({}, otherwise=answer) as address:
        found = faults(backups=to_bucket(f"http://{address}"))["backups"]
    assert said in found and "remote_storage" not in found


@pytest.mark.parametrize(
    ("denied", "said"),
    [
        ("PutObject", "not write"),
        ("GetObject", "not read"),
        ("DeleteObject", "not delete"),
        ("ListMultipartUploads", "multipart"),
    ],
)
def test_keys_that_may_do_too_little_are_refused(faults: Faults, store: Store, denied: str, said: str) -> None:
    store.denied = {denied}
    found = faults(backups=to_bucket(store.url))["backups"]
    assert said in found and "backup_s3_access_key" in found


def test_a_store_with_a_private_ca(faults: Faults, certificate: Any) -> None:
    with running_store(certificate[0]) as store:
        assert "set backup_s3_ca_certificate" in faults(backups=to_bucket(store.url))["backups"]
        assert "backup_s3_ca_certificate is not" in faults(backups=to_bucket(store.url, ca_certificate="ca.pem"))["backups"]
        assert faults(backups=to_bucket(store.url, ca_certificate=certificate[1])) == {}


def test_a_port_that_speaks_no_http_is_a_fault_and_no_crash(faults: Faults) -> None:
    def greet() -> None:
        for _ in range(2):
            with listener.accept()[0] as connection:
                connection.recv(65536)
                connection.sendall(b"SSH-2.0-OpenSSH\r\n")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=greet, daemon=True).start()
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        found = faults(backups=to_bucket(f"http://{address}"), alertmanagers=[address])
    assert "correct backup_s3_endpoint" in found["backups"] and "SSH-2.0" in found["alertmanager"]


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"target": "backups"}, "use an absolute directory"),
        ({"target": "s3:///neon"}, "use an absolute directory"),
        ({"secret_key": ""}, "set backup_s3_access_key and backup_s3_secret_key"),
        ({"endpoint": CLOSED}, "use a URL"),
        ({"target": "/srv/backups"}, "backup_s3_endpoint is set"),
        ({"target": "/home/me/backups", "endpoint": ""}, "sandbox hides /home"),
        ({"drill_directory": "/var/tmp/drill"}, "sandbox hides /var/tmp"),
    ],
)
def test_a_mistake_in_the_settings_gets_one_message(faults: Faults, changes: dict[str, str], said: str) -> None:
    ((service, found),) = faults(backups=to_bucket(f"http://{CLOSED}") | changes).items()
    assert service == "settings" and said in found and "\n" not in found


def test_the_directories_of_backups_are_checked(faults: Faults) -> None:
    found = faults(backups={"target": "/proc/neon/backups", "drill_directory": "/proc/drill"})["backups"]
    assert "/proc is not writable" in found and "correct backup_drill_directory" in found


def test_a_directory_of_others_or_behind_a_link_into_a_hidden_one_is_refused(
    faults: Faults, load: Load, tmp_path: Path
) -> None:
    (tmp_path / "file").touch()
    assert (
        "name a new directory in it"
        in load("module_utils/neon_outside.py").of_others(str(tmp_path), "backup_target", "daemon")[1]
    )
    (tmp_path / "link").symlink_to("/home")
    assert "hides /home" in faults(backups={"target": f"{tmp_path}/link/backups", "drill_directory": "/var/tmp"})["settings"]


def test_a_directory_may_be_missing_but_not_out_of_reach(load: Load) -> None:
    directory = load("module_utils/neon_outside.py").directory
    with tempfile.TemporaryDirectory() as name:  # other users may not enter pytest's
        place = Path(name)
        place.chmod(0o755)
        assert directory(f"{place}/new/backups", "backup_target", USER) is None and not list(place.iterdir())
        assert "does not exist" in directory(f"{place}/new", "backup_target", USER, must_exist=True)[0]
        (place / "file").touch()
        assert directory(f"{place}/file/backups", "backup_target", USER)[0] == f"{place}/file is not a directory"
        (place / "closed").mkdir(mode=0o600)
        assert f"may not enter {place}/closed" in directory(f"{place}/closed/backups", "backup_target", USER)[0]
        (place / "private").mkdir(mode=0o700)
        assert directory(f"{place}/private", "backup_target", USER) is None, "the run gives it to the user"


def test_what_the_run_will_create_is_not_refused_before_it(faults: Faults, filters: ModuleType) -> None:
    with serving({}, otherwise=s3_error(404, "NoSuchBucket")) as address:
        url = f"http://{address}"
        ours = {"remote_storage_endpoint": f"{url}/", "remote_storage_bucket": "copies"}
        mirror = {"bucket_mirror_endpoint": url, "bucket_mirror_bucket": "copies"}
        for pending, is_refused in (
            (filters.pending(ours, TOPOLOGY, []), False),
            (filters.pending({}, TOPOLOGY, [mirror]), False),
            (filters.pending({}, {"object_store_endpoint": url}, []), False),
            (filters.pending({"mesh_network": "127.0.0.0/16"}, TOPOLOGY, []), False),
            (filters.pending({"remote_storage_bucket": "copies", "mesh_network": "127.1.0.0/16"}, TOPOLOGY, []), True),
        ):
            assert bool(faults(backups=to_bucket(url), pending=pending)) == is_refused, pending
    in_mesh = {"alertmanagers": [CLOSED], "issuer": f"https://{CLOSED}/realm"}
    assert faults(**in_mesh, pending={"network": "127.0.0.0/16"}) == {}
    assert faults(**in_mesh).keys() == {"alertmanager", "identity_provider"}


def mirror_of(source: str, target: str) -> dict[str, str]:
    variables = {"remote_storage_endpoint": source, "remote_storage_access_key": "OURS", "remote_storage_secret_key": "S"}
    mirror = {"endpoint": target, "bucket": "mirror", "access_key": "MIRROR", "secret_key": "S"}
    return variables | {f"bucket_mirror_{name}": value for name, value in mirror.items()}


def test_the_mirror_only_reads_the_clusters_bucket(faults: Faults, filters: ModuleType, store: Store) -> None:
    variables = mirror_of(store.url, store.url)
    variables |= {"bucket_mirror_source_access_key": "READER", "bucket_mirror_source_secret_key": "S"}
    mirror = filters.mirror_questions(variables, TOPOLOGY)
    assert faults(mirror=mirror) == {}
    assert {call for call in store.callers if call[0] != "MIRROR"} == {("READER", "ListObjects")}
    store.denied = {"PutObject"}
    assert "bucket_mirror_access_key" in faults(mirror=mirror)["mirror"]
    store.denied = {"ListObjects"}
    assert "bucket_mirror_source_access_key" in faults(mirror=mirror)["mirror"]


def test_only_a_recovery_needs_the_mirror_to_exist(faults: Faults, filters: ModuleType) -> None:
    with serving({}, otherwise=s3_error(404, "NoSuchBucket")) as address:
        mirror = filters.mirror_questions(mirror_of(f"http://{address}", f"http://{address}"), TOPOLOGY)
        assert faults(mirror=mirror) == {}
        assert faults(mirror=mirror, restores=True) == {
            "mirror": "bucket mirror does not exist. create it, or correct bucket_mirror_bucket"
        }


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        ((200, {"cluster": {}, "versionInfo": {"version": "0.25.0"}}), ""),
        ((200, "<html>Grafana</html>"), "answers with 200, and not"),
        ((200, {"status": "success"}), "answers with 200, and not"),
        ((401, "Unauthorized"), "answers with 401, and not"),
    ],
)
def test_an_alertmanager_is_known_by_its_status(faults: Faults, answer: tuple[int, Any], said: str) -> None:
    with serving({"/api/v2/status": answer}) as address:
        found = faults(alertmanagers=[address])
    assert said in found["alertmanager"] if said else found == {}


def test_every_alertmanager_is_checked(faults: Faults) -> None:
    refused, malformed = faults(alertmanagers=[CLOSED, f"http://{CLOSED}"])["alertmanager"].split("\n")
    assert "Connection refused" in refused and "write it as HOST:PORT" in malformed


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({}, ""),
        ({"issuer": "{issuer}/"}, "set control_plane_oidc_issuer to exactly that"),
        ({"token_endpoint": f"http://{CLOSED}/token"}, "no https:// address as token_endpoint"),
        ({"jwks_uri": "{issuer}/nothing"}, "without signing keys"),
        ({"jwks_uri": f"https://{CLOSED}/keys"}, "/keys does not answer"),
    ],
)
def test_the_discovery_document_must_fit(faults: Faults, certificate: Any, changes: dict[str, str], said: str) -> None:
    pages: Pages = {"/realm/keys": (200, {"keys": [{"kty": "OKP"}]})}
    with serving(pages, certificate[0]) as address:
        issuer = f"https://{address}/realm"
        document = dict.fromkeys(("issuer", "authorization_endpoint", "token_endpoint"), issuer) | {
            "jwks_uri": f"{issuer}/keys"
        }
        pages[DISCOVERY] = 200, document | {name: value.format(issuer=issuer) for name, value in changes.items()}
        found = faults(issuer=issuer, issuer_ca_certificate=certificate[1])
    assert said in found["identity_provider"] if said else found == {}


def test_a_provider_that_is_not_trusted_or_has_no_document(faults: Faults, certificate: Any) -> None:
    with serving({}, certificate[0]) as address:
        for ca, said in (("", "is not trusted"), ("ca.pem", "not a PEM"), (certificate[1], "404, and not with a discovery")):
            assert said in faults(issuer=f"https://{address}/realm", issuer_ca_certificate=ca)["identity_provider"]


def test_faults_are_reported_together_with_the_way_to_go_on(filters: ModuleType) -> None:
    down = {"alertmanager": [["it is down", "start it"]]}
    answers = {"a": {"faults": down | {"backups": [["no bucket", "create it"]]}}, "b": {"faults": down}, "c": {"skipped": True}}
    alerts, backups = "a, b: alertmanager: it is down. Start it", "a: backups: no bucket. Create it"
    *lines, way = filters.outages(answers, [])["refused"]
    assert lines == [alerts, backups] and way.endswith("-e cluster_tolerated_outages=alertmanager,backups")
    partly = filters.outages(answers, ["alertmanager"])
    assert partly == {"refused": [backups, way], "tolerated": [alerts]}, "-e replaces the list, so the hint repeats it"
    assert filters.outages(answers, ["alertmanager", "backups"]) == {"refused": [], "tolerated": [alerts, backups]}


def test_mistakes_and_a_check_that_cannot_run_are_never_tolerated(filters: ModuleType) -> None:
    answers = {"a": {"faults": {"settings": [["no keys", "set them"]]}}, "b": {"failed": True, "msg": "no sudo"}}
    name, mistake, failure = filters.outages(answers, [*filters.OUTSIDE, "settings"])["refused"]
    assert "has 'settings': choose among" in name and "no keys" in mistake and "no sudo" in failure


@pytest.mark.long
def test_each_host_asks_for_what_it_will_use(load: Load, tmp_path: Path) -> None:
    """The role's task runs with debug in the place of the module, so no host is contacted."""
    (task,) = yaml.safe_load((ROOT / "roles/cluster/tasks/ask_outside.yml").read_text())
    arguments = {name: value.replace("omit", "none") for name, value in task["neon_outside"].items()}
    show = {"debug": {"msg": "ASKS {{ inventory_hostname }} {{ asked | to_json | b64encode }}"}, "when": task["when"]}
    play = {"hosts": "all", "gather_facts": False, "roles": ["cluster"], "vars": {"asked": arguments}, "tasks": [show]}
    shared = mirror_of("https://ours.invalid", "https://far.invalid") | {
        "backup_branches": ["shop/main"],
        "backup_host": "second",
        "backup_target": "s3://copies/neon",
        "backup_s3_endpoint": "{{ cluster_topology.object_store_endpoint }}",
        "monitoring_alertmanagers": "a.invalid:9093, b.invalid:9093",
        "control_plane_oidc_issuer": "https://id.invalid",
    }
    members = {
        "control_plane": {"first": {}, "second": {}},
        "monitoring": {"watch": {}, "foreign": {"monitoring_enabled": "false"}},
        "bucket_mirror": {"far": {}},
        "object_store": {"store": {}},
    }
    inventory = {"all": {"vars": shared}} | {group: {"hosts": hosts} for group, hosts in members.items()}
    (tmp_path / "hosts.json").write_text(json.dumps(inventory))
    (tmp_path / "play.json").write_text(json.dumps([play]))
    argv = ["ansible-playbook", f"--inventory={tmp_path}/hosts.json", f"{tmp_path}/play.json"]
    done = subprocess.run(argv, cwd=ROOT, text=True, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    asked = {host: json.loads(base64.b64decode(text)) for host, text in re.findall(r"ASKS (\w+) ([\w+/=]+)", done.stdout)}
    assert {
        host: [name for name in ("backups", "mirror", "alertmanagers", "issuer") if asked[host][name]] for host in asked
    } == {
        "first": ["issuer"],
        "second": ["backups", "issuer"],
        "watch": ["alertmanagers"],
        "far": ["mirror"],
    }
    assert asked["watch"]["alertmanagers"] == ["a.invalid:9093", "b.invalid:9093"]
    assert asked["second"]["backups"]["endpoint"] == asked["second"]["pending"]["endpoint"] == "http://store:8333"
    validator = ArgumentSpecValidator(load("library/neon_outside.py").ARGUMENTS)
    assert not [message for some in asked.values() for message in validator.validate(some).error_messages]
