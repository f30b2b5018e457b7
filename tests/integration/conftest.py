import pytest

from tests.support.api_support import ApiProject
from tests.support.shared_clusters import cluster, shared_storage, shared_whole  # noqa: F401 - fixtures
from tests.support.shared_clusters import whole as whole


@pytest.fixture
def new_project(whole):
    """Makes projects in the module's ``whole``, each with the superuser ``root``; they are purged after the test."""
    made = []

    def make(**wish):
        made.append(ApiProject(whole, **wish))
        made[-1].add_role("root", superuser=True)
        return made[-1]

    yield make
    for project in made:
        project.purge()
