import pytest

from tests.support.console_support import new_tab, running_browser
from tests.support.site_support import Project, running_site


@pytest.fixture(scope="package")
def site():
    with running_site() as found:
        yield found


@pytest.fixture(scope="package")
def browser():
    with running_browser() as found:
        yield found


@pytest.fixture
def anonymous(browser, site):
    with new_tab(browser, site) as found:
        yield found


@pytest.fixture
def tab(anonymous, site):
    anonymous.log_in(site.key)
    return anonymous


@pytest.fixture(scope="module")
def project(site):
    return Project(site, "storefront")
