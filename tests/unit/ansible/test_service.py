"""What decides whether a service is started anew: its digest, what its process says, and for a safekeeper the others."""

import os
import shutil
import threading
from collections.abc import Callable, Sequence
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[3]
UNIT = "[Unit]\nDescription=x\n\n[Service]\nExecStart=/opt/neon/release-1/bin/x\n"


@pytest.fixture
def service(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("library/neon_service.py")


@pytest.fixture
def quorum(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("module_utils/neon_quorum.py")


@pytest.fixture
def sources(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("module_utils/neon_sources.py")


def test_a_run_cut_off_anywhere_is_finished_by_the_next(service: ModuleType) -> None:
    """The plan depends on what is there, so after any number of its steps the next run does the rest."""
    old, old_digest = service.complete(UNIT, {}, [])
    new, digest = service.complete(UNIT.replace("=x", "=y"), {}, [])
    seen = service.Seen(old, True, "active", old_digest)
    assert service.plan(seen, new, digest) == ["write", "reload", "restart"]
    assert service.plan(service.Seen(new, True, "active", old_digest, needs_reload=True), new, digest) == ["reload", "restart"]
    assert service.plan(service.Seen(new, True, "active", old_digest), new, digest) == ["restart"]
    assert service.plan(service.Seen(new, True, "active", digest), new, digest) == []
    assert service.plan(service.Seen(None), new, digest) == ["write", "reload", "start", "enable"]
    assert service.plan(service.Seen(new, True, "failed"), new, digest) == ["start"]


def test_only_a_service_that_does_not_run_forgets(service: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A compute that was replaced stays stopped until the inventory says that it is to run."""
    ran: list[tuple[str, ...]] = []
    monkeypatch.setattr(service, "run", lambda *argv: ran.append(argv))
    remembered = tmp_path / "pgdata.term"
    remembered.write_text("5")
    for step, left in (("restart", True), ("start", False), ("start", False)):
        service.carry_out([step], "x.service", UNIT, wait=True, forget=[str(remembered)])
        assert ran.pop() == ("systemctl", step, "x.service") and remembered.exists() is left


def test_a_proxy_is_replaced_only_if_its_process_can_start_that_successor(service: ModuleType) -> None:
    unit = f"{UNIT}\nEnvironment={service.RELOADS}=a\n"
    for running, step in ((f"{service.RELOADS}=a", "replace"), (f"{service.RELOADS}=b", "restart"), (None, "restart")):
        assert service.plan(service.Seen(unit, True, "active", "old", reloads_with=running), unit, "new") == [step]


def test_a_process_of_before_the_digest_is_restarted(service: ModuleType) -> None:
    unit, digest = service.complete(UNIT, {}, [])
    assert service.plan(service.Seen(unit, True, "active", None), unit, digest) == ["restart"]


def test_a_new_release_restarts_only_programs_that_it_changes(service: ModuleType) -> None:
    _, before = service.complete(UNIT, {"/opt/neon/release-1": "same"}, [])
    unit = UNIT.replace("release-1", "release-2")
    _, same = service.complete(unit, {"/opt/neon/release-2": "same"}, [])
    _, changed = service.complete(unit, {"/opt/neon/release-2": "other"}, [])
    assert same == before != changed


def test_a_changed_file_is_another_digest_that_tells_nothing_of_it(service: ModuleType, tmp_path: Path) -> None:
    path = tmp_path / "keys"
    versions = [service.version(path)]
    path.write_text("secret")
    versions.append(service.version(path))
    replacement = tmp_path / "new"
    replacement.write_text("SECRET")
    os.utime(replacement, ns=(0, path.stat().st_mtime_ns + 1))
    replacement.rename(path)
    versions.append(service.version(path))
    assert len({*versions}) == 3
    assert "secret" not in "".join(versions).lower()


@pytest.mark.parametrize("old_starts", [True, False])
def test_what_ran_before_runs_again_when_the_new_does_not(
    service: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, old_starts: bool
) -> None:
    old, digest = service.complete(UNIT, {}, [])
    (tmp_path / "x.service").write_text(UNIT.replace("=x", "=y"))
    restarted: list[str] = []

    def run(*argv: str) -> str:
        if argv[1] == "restart":
            restarted.append((tmp_path / "x.service").read_text())
            if not old_starts:
                raise service.ServiceError("no")
        return ""

    monkeypatch.setattr(service, "run", run)
    monkeypatch.setattr(service, "write", lambda name, unit: (tmp_path / name).write_text(unit))
    monkeypatch.setattr(service, "look", lambda _: service.Seen(old, True, "active", digest))
    monkeypatch.setattr(service, "journal", lambda _: "")
    parameters = {"name": "x.service", "wait": True, "forget": [], "status_url": None}
    said = service.go_back(parameters, old)
    assert restarted == [old]
    assert said == "Rolled back: the previous version is running again" if old_starts else "does not start either: no" in said


# -- which sources a program is made of


@pytest.fixture
def copy(tmp_path: Path) -> Path:
    ignored = shutil.ignore_patterns("__pycache__")
    for folder in ("neon_services", "neon_native", "postgres_ext"):
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=ignored)
    return tmp_path


@pytest.mark.long
@pytest.mark.parametrize(
    ("changed", "restarted"),
    [
        ("neon_services/storage_broker/hub.py", {"storage_broker"}),
        ("neon_services/safekeeper/timeline.py", {"safekeeper"}),
        ("neon_services/pageserver/timeline/timeline.py", {"pageserver"}),
        ("neon_services/walproposer/main.py", {"compute"}),
        ("neon_services/consensus/proposer.py", {"compute"}),
        ("neon_services/ground/process.py", {"storage_broker", "safekeeper", "pageserver", "compute"}),
        ("postgres_ext/neon/neon.c", {"compute"}),
        ("postgres_ext/redo/pages.c", {"pageserver"}),
        ("neon_native/lane/lane.h", {"safekeeper", "pageserver", "compute"}),
        ("neon_services/local/cluster.py", set()),
        ("postgres_ext/neon/.DS_Store", set()),  # from looking into the directory on a Mac
    ],
)
def test_what_a_change_restarts(sources: ModuleType, copy: Path, changed: str, restarted: set[str]) -> None:
    services = ("storage_broker", "safekeeper", "pageserver", "compute")

    def digests() -> dict[str, str]:
        sources._mentioned.cache_clear()
        return {name: sources.program_digest(copy, f"neon_services.{name}.main", "dependencies") for name in services}

    before = digests()
    with (copy / changed).open("a") as file:
        file.write("\n")
    after = digests()
    assert {name for name in services if before[name] != after[name]} == restarted


def test_the_table_of_libraries_names_files_that_are_there(sources: ModuleType) -> None:
    for file, folders in sources.C_SOURCES.items():
        assert (ROOT / file).is_file(), file
        assert all((ROOT / folder).is_dir() for folder in folders)


# -- whether the other safekeepers can do without one

NAME = ("t", "l")


def status(
    flush: int, commit: int = 0, *, generation: int = 0, members: Sequence[int] = (), new_members: Sequence[int] | None = None
) -> dict[tuple[str, str], dict[str, Any]]:
    mconf = {
        "generation": generation,
        "members": [{"id": member} for member in members],
        "new_members": None if new_members is None else [{"id": member} for member in new_members],
    }
    return {NAME: {"flush_lsn": f"0/{flush:X}", "commit_lsn": f"0/{commit:X}", "mconf": mconf}}


@pytest.mark.parametrize(
    ("others", "reason"),
    [
        ({2: status(100), 3: status(100)}, None),
        ({2: status(100), 3: None}, "safekeeper 3 is unreachable"),
        ({2: status(100), 3: status(99)}, "safekeeper 3 has not caught up"),
        ({2: status(100), 3: {}}, "safekeeper 3 has not caught up"),
        ({2: status(100), 3: status(100), 4: None, 5: status(100)}, None),
        ({2: status(100), 3: status(100), 4: None, 5: None}, "safekeeper 4, 5 is unreachable"),
        ({2: status(100), 3: status(100), 4: None, 5: status(1)}, "safekeeper 4, 5 has not caught up"),
        ({}, None),
    ],
)
def test_what_keeps_a_safekeeper_from_being_stopped(quorum: ModuleType, others: dict[int, Any], reason: str | None) -> None:
    targets = quorum.committed({1: status(100, 100), **others})
    found = quorum.obstacle(1, others, targets)
    assert found is None if reason is None else found.startswith(reason)


@pytest.mark.parametrize(
    ("others", "new_members", "reason"),
    [
        ({2: status(100), 3: status(100), 4: {}, 5: None}, None, None),  # 4 and 5 have other timelines
        ({2: status(100), 3: None, 4: {}, 5: {}}, None, "safekeeper 3 is unreachable"),
        ({2: status(100), 3: status(100), 4: {}, 5: {}}, [1, 4, 5], "safekeeper 4, 5 has not caught up"),
        ({2: status(100), 3: status(100), 4: {}, 5: {}}, [2, 4, 5], None),
    ],
)
def test_only_those_who_vote_on_a_timeline_count(
    quorum: ModuleType, others: dict[int, Any], new_members: list[int] | None, reason: str | None
) -> None:
    mine = status(100, 100, generation=7, members=[1, 2, 3], new_members=new_members)
    found = quorum.obstacle(1, others, quorum.committed({1: mine, **others}))
    assert found is None if reason is None else found.startswith(reason)


def test_timelines_without_a_writer_must_be_caught_up_too(quorum: ModuleType) -> None:
    assert quorum.committed({1: status(5, 5), 2: status(9, 7), 3: None})[NAME].lsn == 7
    running, stopped = {1: "whole", 2: "whole", 3: "whole"}, []
    for node_id in running:  # a rolling change to a new, empty data directory, while no compute runs
        try:
            quorum.wait_until_dispensable(node_id, running, 0, lambda url: status(100, 100) if url == "whole" else {})
        except quorum.QuorumError as error:
            assert "safekeeper 1 has not caught up" in str(error)
            continue
        stopped.append(node_id)
        running[node_id] = "empty"
    assert stopped == [1]


def test_the_first_that_does_not_come_back_keeps_the_others_running(quorum: ModuleType) -> None:
    """A rolling change of three members with a new configuration under which none can start."""
    running, stopped = {1: "", 2: "", 3: ""}, []
    for node_id in running:
        try:
            quorum.wait_until_dispensable(node_id, running, 0, lambda url: None if url == "down" else status(100, 100))
        except quorum.QuorumError as error:
            assert "because safekeeper 1 is unreachable" in str(error)
            continue
        stopped.append(node_id)
        running[node_id] = "down"
    assert stopped == [1]


def test_a_timeline_that_only_absent_safekeepers_lack_can_wait(load: Callable[[str], ModuleType]) -> None:
    can_wait = load("library/neon_timeline.py").can_wait
    have: dict[str, Any] = {"flush_lsn": "0/1"}
    assert can_wait({}, {1: have, 2: have}, [3])
    assert not can_wait({}, {1: have}, [2, 3]), "a majority is away"
    assert not can_wait({}, {1: have, 2: None}, [3]), "somebody who is there lacks it"
    assert not can_wait(None, {1: have, 2: have}, [3]), "the pageserver lacks it"
    assert not can_wait({}, {1: have, 2: have, 3: have}, [])


def test_a_service_must_answer_by_its_own_name(service: ModuleType, tmp_path: Path) -> None:
    """Another one on its port is not it, and the error has what was said."""
    (tmp_path / "status").write_text('{"id": 3}')
    handler = partial(SimpleHTTPRequestHandler, directory=str(tmp_path))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever).start()
        url = f"http://127.0.0.1:{server.server_port}/status"
        service.wait_for_answer(url, {"id": "3"}, timeout_s=0, is_new=lambda: True)
        service.wait_for_answer(url, {}, timeout_s=0, is_new=lambda: True)
        with pytest.raises(service.ServiceError, match=r'"id": 3'):
            service.wait_for_answer(url, {"id": "4"}, timeout_s=0, is_new=lambda: True)
        with pytest.raises(service.ServiceError, match="previous process is still running"):
            service.wait_for_answer(url, {}, timeout_s=0, is_new=lambda: False)
        server.shutdown()
    with pytest.raises(service.ServiceError, match="refused"):
        service.wait_for_answer(url, {}, timeout_s=0, is_new=lambda: True)
