"""The commands of a project that follows an outside Postgres."""

import time
from functools import partial
from typing import Any

from neon_services.admin.client import RequestFailed
from neon_services.admin.cluster import Cluster
from neon_services.admin.progress import Progress
from neon_services.developer.output import Result, printable
from neon_services.ground.errors import NeonError

_PATH = "/control/v1/follow"
_POLL_S, _CUTOVER_POLL_S = 0.5, 0.1
_SHOWN_EVERY_S = 5.0
_NOT_YET = 423


def _path(cluster: Cluster, name: str) -> str:
    cluster.require_control_plane()
    return f"{_PATH}/{cluster.tenant(name).project_id}"


def follow(cluster: Cluster, body: dict[str, Any]) -> Result:
    """Create the project, and wait for its first copy. That goes on in the cluster if this command is interrupted."""
    cluster.require_control_plane()
    progress, name = Progress(), body["name"]
    made = cluster.control("POST", _PATH, body, timeout_s=300)
    for warning in made["warnings"]:
        progress.step(f"warning: {printable(warning)}")
    progress.step(f"the first copy runs in the cluster, also without this command: `neon-admin source {name}` shows it")
    project, shown, shown_at = made["project"], "", time.monotonic()
    while "copied_at" not in (status := cluster.control("GET", f"{_PATH}/{project['id']}")["follow"]):
        if status["state"] in ("stopped", "ended"):
            return Result([_row(name, status)], problems=[status["message"]])
        copied = f"copied {status['copied_bytes'] >> 20} of about {status['total_bytes'] >> 20} MiB"
        text = printable(status["message"]) or (copied if status["total_bytes"] else "waiting for the source's data or WAL")
        if text != shown and time.monotonic() > shown_at + _SHOWN_EVERY_S:
            progress.step(shown := text)
            shown_at = time.monotonic()
        time.sleep(_POLL_S)
    row = {"project": name, "project_id": project["id"], "pg_version": project["pg_version"], "slot": status["slot"]}
    return Result([row], f"The branch main follows {status['host']}. Branch it, or move in with `neon-admin cutover {name}`.")


def source(cluster: Cluster, name: str, changes: dict[str, Any], accept: dict[str, Any], *, retry: bool) -> Result:
    path = _path(cluster, name)
    if changes or accept or retry:
        cluster.control("PATCH", path, {"source": changes} | ({"accept": accept} if accept else {}), timeout_s=300)
        return Result(message=f"The follower connects again: `neon-admin source {name}` shows how it fares.")
    status = cluster.control("GET", path)["follow"]
    if status["state"] in ("waiting", "stopped"):
        return Result([_row(name, status)], problems=[status["message"]])
    return Result([_row(name, status)], status["message"], problems=_differences(name, status.get("comparison", {})))


def verify(cluster: Cluster, name: str, wish: dict[str, Any]) -> Result:
    """Compare a project's rows with its source's. The comparison goes on in the cluster if this command is interrupted."""
    path, progress, shown_at = _path(cluster, name), Progress(), time.monotonic()
    _await_copy(cluster, path, progress)
    status = cluster.control("POST", f"{path}/verify", wish, timeout_s=300)["follow"]
    while (found := status.get("comparison", {})).get("state") == "running" and status["state"] != "stopped":
        if time.monotonic() > shown_at + _SHOWN_EVERY_S:
            compared = f"compared {found['compared_bytes'] >> 20} of about {found['total_bytes'] >> 20} MiB"
            waiting = "waiting for the source's open transactions, and for its commits to arrive"
            progress.step(printable(status["message"]) or (compared if found["compared_bytes"] else waiting))
            shown_at = time.monotonic()
        time.sleep(_POLL_S)
        status = cluster.control("GET", path)["follow"]
    if status["state"] == "copying":
        return verify(cluster, name, wish | {"recopy": False})
    if found.get("state") == "passed":
        return Result(message="Every table has the source's rows.")
    if found.get("state") == "different":
        return Result([{"table": table} for table in found["different"]], problems=_differences(name, found))
    reason = found.get("message") or status["message"] or "the endpoint has restarted, or DDL has run: try again"
    raise NeonError(f"the comparison has not finished: {printable(reason)}")


def _await_copy(cluster: Cluster, path: str, progress: Progress) -> None:
    """Wait while a fresh copy of a logical source is being made."""
    shown = ""
    while (status := cluster.control("GET", path)["follow"])["state"] == "copying" and "copied_at" in status:
        if status["message"] != shown:
            progress.step(f"waiting: {printable(shown := status['message'])}")
        time.sleep(_POLL_S)


def _differences(name: str, comparison: dict[str, Any]) -> list[str]:
    tables = ", ".join(comparison.get("different", ()))
    fix = f"`neon-admin verify-source {name} --recopy` makes a fresh copy"
    return [f"the rows of {tables} differ from the source's: {fix}"] if tables else []


def _row(name: str, status: dict[str, Any]) -> dict[str, Any]:
    figures = ("lag_seconds", "lag_bytes") if "copied_at" in status else ("copied_bytes", "total_bytes")
    row = {"project": name} | {field: status[field] for field in ("method", "host", "state", *figures, "slot", "slot_bytes")}
    return row | {"comparison": status["comparison"]["state"]} if "comparison" in status else row


def cut_over(cluster: Cluster, name: str, timeout_s: int, *, force: bool, check_only: bool) -> Result:
    path, progress = f"{_path(cluster, name)}/cutover", Progress()
    check = partial(cluster.control, "POST", path, {"dry_run": True, "force": force}, timeout_s=300)
    if not force:
        _await_copy(cluster, _path(cluster, name), progress)
    warnings, status = check()["warnings"], cluster.control("GET", _path(cluster, name))["follow"]
    if not force and "comparison" in status and status["comparison"]["state"] != "passed":
        progress.step("comparing the rows first; the source can stay writable meanwhile")
        verify(cluster, name, {"only_new": True})
        warnings = check()["warnings"]  # it refuses tables that differ
    if check_only:
        return Result([{"warning": warning} for warning in warnings], f"Project {name} can be cut over.")
    for warning in warnings:
        progress.step(f"warning: {printable(warning)}")
    until, shown = time.monotonic() + timeout_s, ""
    while True:
        try:
            done = cluster.control("POST", path, {"force": force}, timeout_s=300)
            break
        except RequestFailed as error:
            if error.status != _NOT_YET:
                raise
            reason = printable(str(error).rpartition(" (status ")[0])
        if time.monotonic() > until:
            raise NeonError(f"nothing has changed: {reason}. If the source is lost, add --force")
        if reason != shown:
            progress.step(f"waiting: {(shown := reason)}")
        time.sleep(_CUTOVER_POLL_S)
    for warning in done["warnings"]:
        progress.step(f"warning: {printable(warning)}")
    row = {"project": name, "lsn": done["lsn"], "last_commit_at": done.get("last_commit_at", "unknown")}
    return Result([row], done.get("connection_uri", "The branch main is writable, and has no endpoint."))
