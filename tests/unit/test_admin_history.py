"""neon-admin cancels its job of the history when it is interrupted, so that no undo goes on unwatched."""

import signal
from argparse import Namespace
from types import SimpleNamespace

import pytest

from neon_services.admin import row_history


@pytest.fixture(autouse=True)
def handlers():
    """The test's process must survive a signal that the command does not handle."""
    before = {number: signal.signal(number, lambda *_: None) for number in (signal.SIGHUP, signal.SIGTERM)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


def ask(number, methods):
    def control(method, *_):
        methods.append(method)
        if method == "GET":
            signal.raise_signal(number)
        return {"id": "1", "state": {"POST": "running", "GET": "finished", "DELETE": "cancelled"}[method], "result": "done"}

    cluster = SimpleNamespace(require_control_plane=list, tenant=lambda name: SimpleNamespace(project_id=name), control=control)
    return row_history._ask(cluster, Namespace(name="shop", branch="main", database="db", table=[], limit=1), "undo")


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGTERM])
def test_a_signal_cancels_the_job(number):
    with pytest.raises(KeyboardInterrupt):
        ask(number, methods := [])
    assert methods == ["POST", "GET", "DELETE"]


def test_under_nohup_the_job_goes_on():
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    assert ask(signal.SIGHUP, methods := []) == "done" and methods == ["POST", "GET"]
