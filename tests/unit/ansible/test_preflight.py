"""What is found on hosts before the first change, and the one list that names it all."""

import http.server
import os
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

STORE = {"region": "eu-1", "bucket": "b", "prefix": "p/", "access_key": "A", "secret_key": "S"}


@pytest.fixture
def preflight(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("library/neon_preflight.py")


@pytest.fixture
def s3(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("module_utils/neon_s3.py")


@pytest.fixture
def disks(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("module_utils/neon_disks.py")


@pytest.fixture
def faults(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("filter_plugins/neon_faults.py")


def test_other_releases_are_refused_in_one_line(preflight: ModuleType) -> None:
    known = ["bookworm", "trixie"]
    assert not list(preflight.release(known, 'PRETTY_NAME="Debian GNU/Linux 13"\nVERSION_CODENAME=trixie\n'))
    (fault,) = preflight.release([*known, "noble"], 'PRETTY_NAME="Ubuntu 22.04 LTS"\nVERSION_CODENAME=jammy\n')
    assert fault == ("it runs Ubuntu 22.04 LTS", "use Debian bookworm or trixie")


@pytest.mark.parametrize(("allowed", "accepted"), [(None, False), ("no", False), (False, False), ("yes", True), (True, True)])
def test_ubuntu_needs_a_variable(preflight: ModuleType, faults: ModuleType, allowed: object, accepted: bool) -> None:
    variables = {} if allowed is None else {"cluster_allow_ubuntu": allowed}
    topology = {"safekeepers": [], "pageservers": [], "proxies": [], "object_store_endpoint": None}
    questions = faults.questions({"instances": ["one"], "runs": ["computes"]}, topology, {"one": variables})
    found = list(preflight.release(questions["releases"], 'PRETTY_NAME="Ubuntu 24.04 LTS"\nVERSION_CODENAME=noble\n'))
    assert [(what, "set cluster_allow_ubuntu: true" in fix) for what, fix in found] == (
        [] if accepted else [("it runs Ubuntu 24.04 LTS", True)]
    )
    assert preflight.majors([], "noble")["pg_versions"] == [16]


@pytest.mark.parametrize(
    ("codename", "cached", "python", "deployed", "wanted", "fix"),
    [
        ("bookworm", "bookworm", "3.11", [15], [], None),
        ("trixie", "", "3.13", [], [], None),
        ("trixie", "", "3.13", [15], ["15"], None),
        ("trixie", "trixie", "3.13", [15, 17], [], None),
        ("trixie", "", "3.13", [15], [], "postgres_version: 15"),
        ("trixie", "", "3.11", [15], ["15"], "finish apt full-upgrade"),
        ("trixie", "bookworm", "3.13", [15], ["15"], "--flush-cache"),
    ],
)
def test_a_forgotten_step_of_a_debian_upgrade_is_one_fault(
    preflight: ModuleType,
    tmp_path: Path,
    codename: str,
    cached: str,
    python: str,
    deployed: list[int],
    wanted: list[str],
    fix: str | None,
) -> None:
    (tmp_path / "usr/bin").mkdir(parents=True)
    (tmp_path / "usr/bin/python3").symlink_to(f"python{python}")
    for major in deployed:
        (tmp_path / f"usr/lib/neon/pg{major}").mkdir(parents=True)
        (tmp_path / f"usr/lib/postgresql/{major}/bin").mkdir(parents=True)
        (tmp_path / f"usr/lib/postgresql/{major}/bin/postgres").touch()
    repairs = [repair for _, repair in preflight.debian_upgrade(codename, cached, wanted, tmp_path)]
    assert len(repairs) == bool(fix)
    assert fix is None or fix in repairs[0]


def process(proc: Path, pid: int, name: str, unit: str, inode: int) -> None:
    (proc / f"{pid}/fd").mkdir(parents=True)
    (proc / f"{pid}/fd/3").symlink_to(f"socket:[{inode}]")
    (proc / f"{pid}/comm").write_text(f"{name}\n")
    (proc / f"{pid}/cgroup").write_text(f"0::/system.slice/{unit}\n")


def test_ports_of_our_own_services_are_free(preflight: ModuleType, tmp_path: Path) -> None:
    """So a second run finds nothing, and neither does a run after an endpoint took its port below the agent's control group."""
    row = "{}: 00000000:{:04X} 00000000:0000 {} 00000000:00000000 00:00000000 00000000 0 0 {} 1\n"
    (tmp_path / "net").mkdir()
    (tmp_path / "net/tcp").write_text(
        "header\n"
        + "".join(row.format(n, port, state, n) for n, port, state in ((1, 5432, "0A"), (2, 443, "0A"), (3, 80, "01")))
    )
    process(tmp_path, 7, "postgres", "system-postgresql.slice/postgresql@15-main.service", 1)
    process(tmp_path, 8, "python3", "compute_agent.service/endpoint-1", 2)
    process(tmp_path, 9, "curl", "session.scope", 3)
    ports = {5432: "proxy_pg_port of p", 443: "proxy_https_port of p", 80: "x"}
    assert list(preflight.taken(ports, tmp_path)) == [
        (
            "port 5432 is in use by postgres (postgresql@15-main.service)",
            "stop that process, or choose another proxy_pg_port of p",
        )
    ]


def test_another_wireguard_has_the_port_of_the_mesh(preflight: ModuleType, tmp_path: Path) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", 0))
        port = other.getsockname()[1]
        ((fault, repair),) = preflight.mesh_port_taken(port, tmp_path / "no interface")
        assert f"UDP port {port} is in use" in fault and "mesh_port" in repair
        assert not list(preflight.mesh_port_taken(port, tmp_path)), "the mesh itself has it"
    assert not list(preflight.mesh_port_taken(port, tmp_path / "no interface"))


def test_another_firewall_is_named(preflight: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preflight.shutil, "which", lambda *_, **__: None)
    assert not list(preflight.firewalls(tmp_path))
    (tmp_path / "etc/ufw").mkdir(parents=True)
    (tmp_path / "etc/ufw/ufw.conf").write_text("# comment\nENABLED=no\n")
    assert not list(preflight.firewalls(tmp_path))
    (tmp_path / "etc/ufw/ufw.conf").write_text("ENABLED=yes\n")
    (tmp_path / "run").mkdir()
    (tmp_path / "run/firewalld.pid").touch()
    assert [fault.split()[2] for fault, _ in preflight.firewalls(tmp_path)] == ["ufw", "firewalld"]


def test_a_cluster_that_runs_stays_where_it_is(preflight: ModuleType, tmp_path: Path) -> None:
    units, config = tmp_path / "etc/systemd/system", tmp_path / "etc/wireguard/neon.conf"
    units.mkdir(parents=True)
    config.parent.mkdir()
    (units / "ssh.service").touch()
    assert not list(preflight.moved("10.213.0.7", tmp_path))  # nothing runs yet
    (units / "safekeeper@1.service").touch()
    assert not list(preflight.moved("", tmp_path))
    ((fault, repair),) = preflight.moved("10.213.0.7", tmp_path)
    assert fault == "its services run without a mesh" and "mesh_network: ''" in repair
    config.write_text("[Interface]\nPrivateKey = x\nAddress = 10.213.0.7/16\n")
    assert not list(preflight.moved("10.213.0.7", tmp_path))
    assert len([*preflight.moved("", tmp_path), *preflight.moved("10.213.0.8", tmp_path)]) == 2


def test_a_node_that_lives_is_not_forgotten_nor_renumbered(
    preflight: ModuleType, faults: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    known = {
        "/control/v1/safekeeper": [{"id": n, "host": f"10.0.0.{n}", "http_port": 7676} for n in (1, 2, 3, 4)],
        "/control/v1/node": [{"id": 1, "host": "10.0.0.1", "http_host": "10.0.0.1", "http_port": 9898}],
        "/control/v1/compute_host": [{"id": "gone", "url": "http://10.0.0.9:3079"}, {"id": "a", "url": "http://10.0.0.1:3079"}],
    }
    monkeypatch.setattr(preflight, "Api", lambda *_, **__: SimpleNamespace(call=lambda _, path: known[path]))
    monkeypatch.setattr(preflight, "listens", lambda address: address[0] != "10.0.0.9")
    topology = {
        "safekeepers": [{"id": n, "host": f"10.0.0.{n}"} for n in (1, 2, 3, 4)],
        "pageservers": [{"id": 1, "host": "10.0.0.1"}],
        "compute_agents": [{"name": "a", "url": "http://10.0.0.1:3079"}],
    }
    assert not list(preflight.forgotten("", "", faults.known_nodes(topology))), "what does not answer may be missing"
    topology["safekeepers"] = [{"id": 1, "host": "10.0.0.1"}, {"id": 2, "host": "10.0.0.3"}, {"id": 3, "host": "10.0.0.2"}]
    found = [fault for fault, _ in preflight.forgotten("", "", faults.known_nodes(topology))]
    assert [fault.split()[4] for fault in found] == ["2", "3", "4"]


def test_only_tables_of_others_that_drop_refuse(preflight: ModuleType) -> None:
    chain = "table {} {{\n\tchain input {{\n\t\ttype filter hook input priority filter; policy {};\n\t}}\n}}\n"
    text = chain.format("inet neon", "drop") + chain.format("ip filter", "drop") + chain.format("inet mine", "accept")
    assert preflight.refusing(text) == ["of nftables' table ip filter"]


def test_a_generic_virtual_cpu_is_refused(preflight: ModuleType) -> None:
    ((fault, fix),) = preflight.processor("processor\t: 0\nflags\t\t: fpu sse sse2 pni cx16 popcnt\n")
    assert "sse4_2, ssse3" in fault and "popcnt" not in fault and "host" in fix
    assert not list(preflight.processor(Path("/proc/cpuinfo").read_text()))
    assert not list(preflight.processor("processor\t: 0\nFeatures\t: fp asimd crc32\n")), "arm64"


@pytest.fixture
def mount(disks: ModuleType, preflight: ModuleType, tmp_path: Path, monkeypatch: Any) -> Callable[..., None]:
    """Sets the mount points besides the root, spelled as the kernel lists them."""
    table = tmp_path / "mountinfo"
    for names in (vars(disks), preflight.absent.__globals__):
        monkeypatch.setitem(names, "_MOUNTS", table)
    return lambda *paths: table.write_text("".join(f"30 1 0:29 / {path} rw - btrfs /dev/vdb rw\n" for path in ("/", *paths)))


def test_a_btrfs_subvolume_is_no_disk(disks: ModuleType, mount: Callable[..., None], monkeypatch: Any) -> None:
    """A subvolume has a device number of its own, so Python calls it a mount point. systemd does not."""
    monkeypatch.setattr(os.path, "ismount", lambda path: str(path) in ("/", "/srv/my disk", "/srv/my disk/subvolume"))
    mount(r"/srv/my\040disk")
    assert disks.lines("/srv/my disk/subvolume/sk").endswith("\nAssertPathIsMountPoint=/srv/my disk\n")


def test_an_unmounted_disk_is_no_empty_one(
    preflight: ModuleType, disks: ModuleType, tmp_path: Path, mount: Callable[..., None]
) -> None:
    mount("/srv/disk")
    assert disks.lines("/var/lib/x") == "RequiresMountsFor=/var/lib/x\n"
    unit = f"[Unit]\n{disks.lines('/srv/disk/sk')}[Service]\n"
    (tmp_path / "safekeeper@1.service").write_text(unit)
    assert disks.absent(unit) == [] and not list(preflight.disks(["/"], 0, tmp_path))
    mount()
    assert disks.absent(unit) == ["/srv/disk"]
    ((fault, repair),) = preflight.disks(["/"], 0, tmp_path)
    assert "safekeeper@1.service" in fault and "/srv/disk" in fault and "mount it" in repair
    assert len(list(preflight.disks(["/", "/nowhere/yet"], 1 << 50, tmp_path))) == 2, "one for a disk, not for a directory"


class Store(http.server.BaseHTTPRequestHandler):
    """Answers as ``server.plan`` says: method to statuses, one after another."""

    def answer(self) -> None:
        status, code = self.server.plan[self.command].pop(0)  # type: ignore[attr-defined]
        self.server.asked.append(self.headers)  # type: ignore[attr-defined]
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        self.send_response(status)
        self.end_headers()
        self.wfile.write(f"<Error><Code>{code}</Code></Error>".encode() if code else b"")

    do_GET = do_PUT = do_DELETE = answer

    def log_message(self, *_: Any) -> None: ...


def test_a_store_that_has_run_does_not_begin_anew(preflight: ModuleType, tmp_path: Path) -> None:
    objects, larger, wants = tmp_path / "objects", tmp_path / "larger", tmp_path / "multi-user.target.wants"
    for path in (objects / "filerldb2", larger / "lost+found", wants):
        path.mkdir(parents=True)
    assert not list(preflight.left_behind(str(larger), tmp_path)), "it is new"
    (wants / "object_store.service").write_text(f"[Service]\nReadWritePaths={objects}\n")
    assert not list(preflight.left_behind(str(objects), tmp_path))
    ((fault, _),) = preflight.left_behind(str(larger), tmp_path)
    assert fault == f"the object store previously used {objects}, and none of its objects is in {larger}"
    (larger / "filerldb2").mkdir()
    assert not list(preflight.left_behind(str(larger), tmp_path)), "they were copied"


@pytest.fixture
def store() -> Iterator[Any]:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Store) as server:
        threading.Thread(target=server.serve_forever).start()
        yield SimpleNamespace(server=server, settings=STORE | {"endpoint": f"http://127.0.0.1:{server.server_port}"})
        server.shutdown()


def test_a_store_must_write_conditionally(s3: ModuleType, store: Any) -> None:
    store.server.asked = []
    store.server.plan = {"GET": [(200, "")] * 2, "PUT": [(200, "")] * 2, "DELETE": [(204, "")]}
    assert "If-None-Match" in s3.examine(store.settings)[0]
    assert store.server.asked[1]["If-None-Match"] == "*"


def test_what_a_refusal_means(s3: ModuleType, store: Any) -> None:
    store.server.asked = []
    for status, code, expected in (
        (404, "NoSuchBucket", None),
        (403, "SignatureDoesNotMatch", "keys"),
        (403, "RequestTimeTooSkewed", "clock"),
        (403, "AccessDenied", "belongs to another account"),
    ):
        store.server.plan = {"GET": [(status, code)]}
        found = s3.examine(store.settings)
        assert found is None if expected is None else expected in found[0]
    # some stores call a wrong clock a wrong signature
    assert "clock" in s3.refusal(s3.Answer(403, "SignatureDoesNotMatch", ahead_s=-1000), "b")[0]
    assert "is unreachable" in s3.examine(store.settings | {"endpoint": "http://127.0.0.1:9"})[0]


def test_passwords_need_the_key_that_sealed_them(s3: ModuleType) -> None:
    assert s3.sealed_otherwise({"pageservers": []}, "a") is None  # of an older release
    assert s3.sealed_otherwise({"password_key": "a"}, "a") is None
    assert "encrypted with another control_plane_password_key" in s3.sealed_otherwise({"password_key": "a"}, "b")


def test_a_cluster_that_was_recovered_elsewhere_changes_nothing(s3: ModuleType) -> None:
    for known, epoch in ((b"", 1), (b"2", 2), (b"", 2)):  # without a number: of an older release
        assert s3.other_cluster(known, epoch, take_over=False) is None
    fault, repair = s3.other_cluster(b"3", 2, take_over=False)
    assert "recovered on other hosts: its bucket has cluster_epoch 3, and this inventory 2" in fault
    assert "set cluster_epoch: 3" in repair
    assert s3.other_cluster(b"3", 2, take_over=True), "not even by a recovery"
    assert "all its services would stop" in s3.other_cluster(b"1", 2, take_over=False)[0]
    assert s3.other_cluster(b"1", 2, take_over=True) is None
    assert "not a number" in s3.other_cluster(b"\0", 1, take_over=True)[0]


def test_the_bucket_is_asked_before_the_first_change_whose_it_is(preflight: ModuleType, store: Any) -> None:
    store.server.asked = []
    store.server.plan = {"GET": [(404, "NoSuchKey"), (503, "SlowDown")]}
    for _ in range(2):  # no cluster yet; and a store that ``examine`` has complained about
        assert not list(preflight.taken_over(store.settings, 1, take_over=False))
    preflight.fetch = lambda settings, name: b"2" if name == "cluster_epoch" else b"{,}"
    assert len(list(preflight.taken_over(store.settings, 1, take_over=False))) == 1


def test_another_key_for_passwords_is_found_before_tokens_are_made_of_it(
    preflight: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preflight, "fetch", lambda *_: b'{"password_key": "ab"}')
    assert not list(preflight.other_key(STORE, "ab"))
    ((_, repair),) = preflight.other_key(STORE, "cd")
    assert "another control_plane_password_key: use that one" in repair


def test_the_signature_is_that_of_the_documentation(s3: ModuleType) -> None:
    """AWS's own example of a request for a list (Signature Calculations, GET Bucket)."""
    digest = "df57d21db20da04d7fa30298dd4488ba3a2b47ca3a489c74750e0f1e7df1b9b7"
    text = f"AWS4-HMAC-SHA256\n20130524T000000Z\n20130524/us-east-1/s3/aws4_request\n{digest}"
    key = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"
    expected = "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7"
    assert s3.signature(key, "20130524/us-east-1/s3/aws4_request", text) == expected


def test_all_faults_of_all_hosts_are_in_one_list(faults: ModuleType) -> None:
    clock = {"asked_at": 100.0}
    answers = {
        "one": {"faults": [["port 5432 is taken", "stop that"], ["no room", "make some"]], "ahead_s": 0.1} | clock,
        "two": {"failed": True, "msg": "sudo: a password is required"},
        "three": {"faults": [], "ahead_s": 400.0} | clock,
        "four": {"faults": [], "ahead_s": 1.5} | clock,
    }
    found = faults.faults(answers, "2.9.4", 101.0)
    assert [line.split(":")[0] for line in found] == ["the control node", "one", "one", "two", "three"]
    assert "Stop that" in found[1] and "sudo: a password" in found[3] and "+399 s" in found[4]
    assert faults.faults({"four": answers["four"]}, "2.19.0", 101.0) == []


def test_a_host_that_is_reached_late_has_no_wrong_clock(faults: ModuleType) -> None:
    late = {"faults": [], "ahead_s": 90.0, "asked_at": 100.0}
    assert faults.faults({"late": late}, "2.19", 191.0) == []
    assert "-90 s" in faults.faults({"late": late, "behind": late | {"ahead_s": -90.0}}, "2.19", 191.0)[0]


def test_the_documentation_names_the_same_versions_of_ansible(faults: ModuleType) -> None:
    import tomllib

    table = tomllib.loads(faults.PROJECT.read_text())["tool"]["neon"]["ansible-core"]
    rows = "".join(f"| {version} | {', '.join(pythons)} |\n" for version, pythons in table.items())
    assert (
        f"| ansible-core | Python of the control node |\n|---|---|\n{rows}\n"
        in (faults.PROJECT.with_name("docs") / "operate/README.md").read_text()
    )


def test_when_all_hosts_agree_the_control_node_is_wrong(faults: ModuleType) -> None:
    answers = {name: {"faults": [], "ahead_s": 90.0 + name, "asked_at": 0.0} for name in range(3)}
    (found,) = faults.faults(answers, "2.19", 0.0)
    assert found.startswith("the control node: its clock is -90 s")


def test_a_store_that_the_cluster_brings_is_not_asked(faults: ModuleType) -> None:
    topology = {
        "safekeepers": [{"host": "10.0.0.1"}],
        "pageservers": [],
        "proxies": [],
        "object_store_endpoint": "http://10.0.0.2:8333",
    }
    machine = {"instances": ["sk1"], "runs": ["safekeepers"]}
    assert faults.questions(machine, topology, {"sk1": {}})["store"] == {}
    assert faults.questions(machine, topology, {"sk1": {}})["own_store"] == {}
    host = {"instances": ["store"], "runs": ["object_store"]}
    assert faults.questions(host, topology, {"store": {}})["own_store"]["endpoint"] == "http://10.0.0.2:8333"
    elsewhere = {"sk1": {"remote_storage_endpoint": "https://s3.example.org"}}
    assert faults.questions(machine, topology, elsewhere)["store"]["endpoint"] == "https://s3.example.org"
    assert faults.questions(machine, topology | {"object_store_endpoint": None}, {"sk1": {}})["store"]["bucket"] == "neon"


@pytest.mark.parametrize(
    ("version", "user", "is_refused"),
    [
        ("0.5.0", "proc/77/maps", True),
        ("0.1.0", "etc/systemd/system/safekeeper@1.service", True),
        ("0.5.0", "a file that starts nothing", False),
        ("0.6.0", "proc/77/maps", False),
        ("0.10.0", "proc/77/cmdline", False),
    ],
)
def test_a_release_before_0_6_0_is_refused_while_anything_uses_it(load, tmp_path, version, user, is_refused):
    release = tmp_path / "opt/neon/release-0123"
    files = {release / "lib/python3.11/site-packages/neon_services/__init__.py": f'__version__ = "{version}"'}
    for path, text in (files | {tmp_path / user: f"{release}/bin/python"}).items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    faults = list(load("module_utils/neon_releases.py").too_old(tmp_path))
    assert [(version in fault, "0.7.0" in fix) for fault, fix in faults] == [(True, True)] * is_refused
