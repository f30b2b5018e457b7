"""Whenever the client has failed for 30 s, ``neon-admin status``, ``GET /cluster`` and the alerts name the cause.

On an overloaded machine the 30 s stretch with the load. ``-rP`` shows the measured times.
"""

import contextlib
import re
import time

import pytest

from tests.health.faults import FAULTS
from tests.health.world import Application, World, slowness
from tests.support.cluster import wait_until
from tests.support.control_plane_support import running_whole

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

PROMISE_S = 30
_OBSERVED_S = 8  # a full disk, for one, does not fail the first attempt


@pytest.fixture(scope="module")
def worlds():
    """One cluster for all faults, but a new one after a failure, which may have left it broken."""
    with contextlib.ExitStack() as running:
        intact = []

        @contextlib.contextmanager
        def borrow():
            if not intact:
                running.close()
                intact.append(running.enter_context(running_whole("health", kind=World)))
            world = intact.pop()
            try:
                yield world
            except BaseException:
                print(world.logs())
                raise
            intact.append(world)

        yield borrow


def disagreement(world, fault):
    """The first report that does not name the cause, with what it says."""
    if fault.cause not in (alerts := world.alerts()):
        return f"the alerts say {alerts}"
    if fault.cause not in (causes := world.api()):
        return f"the API says {causes}"
    return None if re.search(fault.words, status := world.status()) else f"the status says {status!r}"


def observe(world, fault, client):
    """Until the cluster has served the client again, or has reported a fault that lasts. What happened, for the log."""
    injected_at, patience_s = time.monotonic(), PROMISE_S

    def outcome():
        nonlocal patience_s
        now, patience_s = time.monotonic(), max(patience_s, PROMISE_S * slowness())
        failed_s = now - max(client.served_at, injected_at)
        if not fault.lasts and client.served_at > injected_at + _OBSERVED_S:
            return f"the longest pause was {client.longest_s:.0f} s"
        assert now < injected_at + 3 * patience_s, f"the client says {client.error!r}, and the status {world.status()!r}"
        if failed_s > (_OBSERVED_S if fault.lasts else patience_s):
            wrong = disagreement(world, fault)
            assert not wrong or failed_s < patience_s, f"after {failed_s:.0f} s of {client.error!r}, {wrong}"
            if fault.lasts and not wrong:
                return f"reported after {failed_s:.0f} s"
        return None

    return wait_until(outcome, "an outcome", 3600, interval=0.5)


@pytest.mark.parametrize("name", FAULTS, ids=lambda name: name.replace(" ", "-"))
def test_the_reports_agree_with_the_client(worlds, name):
    with worlds() as world:
        project, fault, client = world.project, FAULTS[name], Application(world)
        if name.endswith("from the pageserver") and project.stored().pageserver != 1:  # only that one has a relay
            world.move_tenant(1)
        project.query("truncate commits")
        project.api("POST", f"{project.path}/endpoints/{project.endpoint_id}/restart")  # empties the cache
        client.start()
        try:
            wait_until(lambda: client.acknowledged, "the first commit", 300)
            project.wait_until_watched()
            moves = project.stored().endpoints[project.endpoint_id].moves
            with fault.inject(world):
                print(f"{name}: {observe(world, fault, client)}")
            repaired_at = time.monotonic()
            wait_until(lambda: client.served_at > repaired_at, "the client after the repair", 300)
        finally:
            client.stop()
        wait_until(lambda: not (world.alerts() or world.api() or world.status()), "health after the repair", 300)
        assert project.query("select count(*) from commits")[0][0] >= client.acknowledged
        if fault.lasts and fault.cause in ("safekeepers", "pageserver"):
            assert project.stored().endpoints[project.endpoint_id].moves == moves, "a move cannot help"
