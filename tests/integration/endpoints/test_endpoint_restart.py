"""A proxy remembers an endpoint's address, so its clients can arrive while Postgres stops or starts. They must wait."""

import os
import signal
import socket
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from neon_services.protocols import pgwire
from tests.harness.waiting import wait_until
from tests.support.control_plane_support import Project

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.smoke]


def answers_tls_request(port):
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=20) as client:
            client.sendall(pgwire.SSL_REQUEST_PACKET)
            return client.recv(1) != b""
    except ConnectionError:
        return False


@pytest.mark.parametrize("action", ["suspend", "restart"])
def test_a_client_that_arrives_during_the_shutdown_waits_for_the_next_start(whole, action):
    project = Project(whole, action)
    uri, endpoint_id = project.uri(), project.endpoint()["id"]
    pid_file = whole.base / "compute_agent" / endpoint_id / "pgdata/postmaster.pid"
    project.query("create table t as select 1 as one")
    ((checkpointer, port),) = project.query(
        "select pid, current_setting('port')::int from pg_stat_activity where backend_type = 'checkpointer'"
    )
    assert answers_tls_request(port)
    with ThreadPoolExecutor(2) as threads:
        os.kill(checkpointer, signal.SIGSTOP)  # the shutdown waits for it
        try:
            stop = threads.submit(project.api, "POST", f"{project.path}/endpoints/{endpoint_id}/{action}")
            wait_until(lambda: "stopping" in pid_file.read_text(), "the shutdown to begin")
            client = threads.submit(project.query, "select one from t", uri=uri)
            assert not wait([client], timeout=1).done, client.result()
            assert not answers_tls_request(port)
        finally:
            os.kill(checkpointer, signal.SIGCONT)
        stop.result()
        assert client.result() == [(1,)]
