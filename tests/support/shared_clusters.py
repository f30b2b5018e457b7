"""The fixtures ``cluster`` and ``whole``. The files of tests that one process runs share their services.

Starting the services costs more than most tests. A file that stops a service, depends on being alone, or needs other options is
marked ``own_cluster(**options)``, and gets services of its own.
"""

import copy
import itertools

import pytest

from neon_services.ground.ids import TenantId, TimelineId
from neon_services.local.processes import make_directory
from tests.support.api_support import ApiProject
from tests.support.cluster import http, temporary_cluster
from tests.support.control_plane_support import running_whole

_DIRECTORIES = itertools.count()


def _name(request):
    """Short, because the path of a Unix socket is limited."""
    return request.path.stem.removeprefix("test_")[-12:]


@pytest.fixture(scope="session")
def shared_storage():
    with temporary_cluster("neon-") as running:
        yield running


@pytest.fixture(scope="module")
def cluster(request):
    """Safekeepers and a pageserver, with a tenant and a directory for this file."""
    if own := request.node.get_closest_marker("own_cluster"):
        with temporary_cluster(f"neon-{_name(request)}-", **own.kwargs) as running:
            yield running
        return
    view = copy.copy(request.getfixturevalue("shared_storage"))
    view.tenant, view.timeline, view.computes = TenantId.generate(), TimelineId.generate(), []
    view.base = view.base.with_name(str(next(_DIRECTORIES)))  # the compute agent needs a still shorter path
    make_directory(view.base)
    view.attach_tenant()
    view.create_timeline(view.timeline)
    yield view
    view.kill_computes()
    view.ask_pageserver("DELETE", f"/v1/tenant/{view.tenant}")
    for safekeeper in view.safekeepers:
        http("DELETE", f"{safekeeper.url}/v1/tenant/{view.tenant}")


@pytest.fixture(scope="session")
def shared_whole():
    with running_whole("shared") as running:
        yield running


@pytest.fixture(scope="module")
def whole(request):
    """The whole system, without projects."""
    if own := request.node.get_closest_marker("own_cluster"):
        with running_whole(_name(request), **own.kwargs) as running:
            yield running
        return
    shared = request.getfixturevalue("shared_whole")
    yield shared
    for project in shared.control.call("GET", "/projects?limit=400")["projects"]:
        ApiProject.existing(shared, project["id"]).purge()
