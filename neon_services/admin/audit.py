"""Reports a command to the control plane's audit log, when it begins and when it ends."""

import argparse
import contextlib
import sys
from collections.abc import Iterator

import msgspec

from neon_services.admin.client import PROBE_TIMEOUT_S, RequestFailed
from neon_services.admin.cluster import Cluster
from neon_services.ground.errors import ConfigError
from neon_services.ground.signing import Scope
from neon_services.protocols.admin_commands import TEXT_MAX, Command, operator_name

#: They change nothing and give out no data, and monitoring runs them every minute.
_ONLY_LOOK = ("status", "nodes", "timelines", "timeline")
_SUBJECTS = ("kind", "id", "project_id", "tenant", "timeline", "name", "scope", "command")
_PROJECTS = ("project_id", "tenant", "timeline")


@contextlib.contextmanager
def audited(cluster: Cluster | None, arguments: argparse.Namespace, words: list[str]) -> Iterator[Command]:
    """Record the command line ``words`` in the audit log.

    The caller sets the outcome of a command that ends without an exception.
    """
    values = {name: _text(value) for name in _SUBJECTS if (value := getattr(arguments, name, None))}
    given = words[words.index(arguments.title.split()[1]) :]
    command = Command(
        name=arguments.title,
        operator=_text(operator_name()),
        subject=_text(" ".join(values.values())),
        project=next((values[name] for name in _PROJECTS if name in values), ""),
        options=sorted({_text(word.partition("=")[0]) for word in given if word.startswith("--")}),
    )
    if cluster is None or arguments.title.split()[1] in _ONLY_LOOK or not _report(cluster, command):
        yield command
        return
    try:
        yield command
    except ConfigError:
        command.outcome = "refused"
        raise
    finally:
        command.outcome = command.outcome or "failed"
        _report(cluster, command)


def _report(cluster: Cluster, command: Command) -> bool:
    """Report a command to the control plane.

    A failure is only a warning, because a repair must work without the control plane.
    """
    if cluster.control_plane is None:
        return False
    try:
        body = msgspec.to_builtins(command)
        answer = cluster.client.call(Scope.INFRA, "POST", cluster.control_plane, "/control/v1/audit", body, PROBE_TIMEOUT_S)
    except RequestFailed as error:
        print(f"warning: the audit log does not get this command: {error}", file=sys.stderr)
        return False
    command.event_id, command.event_project = answer["event_id"], answer["event_project"]
    return True


def _text(value: object) -> str:
    return (" ".join(value) if isinstance(value, list) else str(value)).encode(errors="replace").decode()[:TEXT_MAX]
