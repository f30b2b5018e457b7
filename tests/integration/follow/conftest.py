import pytest

from tests.support.follow_support import Follows, Sources


@pytest.fixture
def sources(whole):
    with Sources(whole.base) as made:
        yield made


@pytest.fixture
def follow(whole, sources):
    """Makes projects, and waits for their first copy unless told not to. They are purged before their sources go."""
    made = []

    def make(*servers, waits=True, **wish):
        made.append(Follows.begin(whole, *servers, **wish))
        return made[-1].wait_for() if waits else made[-1]

    yield make
    live = {project["id"] for project in whole.control.call("GET", "/projects?limit=400")["projects"]}
    for project in made:
        if project.id in live:
            project.purge()
