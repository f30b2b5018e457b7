import pytest

from tests.support.api_support import ApiProject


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
