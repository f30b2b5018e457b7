"""Stock Postgres goes on with its scheduled jobs after a crash or a reboot, without any client."""

import os
import signal

import pytest

from tests.harness.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]


def test_an_endpoint_with_a_scheduler_starts_again_unless_it_was_suspended(whole, new_project):
    project, control = new_project(), whole.control
    endpoint_id = project.endpoint()["id"]
    settings = {"preload_libraries": {"enabled_libraries": ["pg_cron"]}}
    project.api("PATCH", f"{project.path}/endpoints/{endpoint_id}", {"endpoint": {"settings": settings}})
    project.sql("create extension pg_cron", "select cron.schedule('0 0 29 2 *', 'select')")

    def postmaster():
        try:
            lines = (control.agent.directory / endpoint_id / "pgdata" / "postmaster.pid").read_text().split()
        except FileNotFoundError:
            return None
        return int(lines[0]) if "ready" in lines and project.endpoint()["current_state"] == "active" else None

    for with_agent in (False, True):
        pid = wait_until(postmaster, "Postgres")
        if with_agent:
            control.agent.kill()
        os.kill(pid, signal.SIGKILL)
        if with_agent:
            control.agent.start()
        wait_until(lambda old=pid: postmaster() not in (None, old), "a start without a client", 60)

    assert (has_jobs := control.agent.directory / f"{endpoint_id}.jobs").exists()
    project.work("suspend")
    assert not has_jobs.exists()
