import pytest

from tests.support.control_plane_support import Whole, running_whole


class WithWaitSampling(Whole):
    def __init__(self, base):
        super().__init__(base)
        self.control.process.argv.append("--preload-libraries=pg_stat_statements,pg_wait_sampling")


@pytest.fixture(scope="package")
def whole():
    with running_whole("explanations", kind=WithWaitSampling) as running:
        yield running
