"""A connection string that names its endpoint in ``options`` also works with a driver that sends SNI."""

import random

import psycopg
import pytest

from tests.harness import seeds
from tests.support.control_plane_support import Project, Whole, running_whole

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]


class WithTlsAtComputes(Whole):
    """The proxy then passes TLS through, and only Postgres sees the option."""

    def start(self):
        tls = self.base / "tls"
        self.control.agent.argv += ["--tls-certificate", str(tls / "server.crt"), "--tls-key", str(tls / "server.key")]
        super().start()


@pytest.fixture(scope="module")
def project():
    with running_whole("option", kind=WithTlsAtComputes) as whole:
        yield Project(whole, "option")


def answer(uri, options, **more):
    try:
        with psycopg.connect(uri, options=options, **more) as session:
            return session.execute("select current_setting('my.word', true)").fetchone()
    except psycopg.OperationalError as error:
        return str(error).rpartition("FATAL:")[2].strip()


def test_the_host_name_and_the_option_may_agree_but_not_differ(project):
    uri, own = project.uri(), project.endpoint()["id"]
    for word in (f"endpoint={own}", f"project={own}", f"endpoint={own}-pooler"):
        assert answer(uri, word) == (None,)
        assert answer(uri, rf"-c my.word=a\ {word} {word}") == (f"a {word}",)
    for other in ("ep-other", own[:-1], own + "0", ""):
        assert answer(uri, f"endpoint={other}").startswith("Inconsistent project name")


def test_random_options_mean_the_same_as_when_the_proxy_removes_the_word(project):
    uri, word, choose = project.uri(), f"endpoint={project.endpoint()['id']}", random.Random(seeds.current())
    for _ in range(100):
        text = "".join(choose.choices(["a", " ", "\t", "\\", "\\ ", "=", f"\\ {word} ", " -c my.word="], k=choose.randrange(6)))
        options = f"{word} -c my.word={text}"
        assert answer(uri, options) == answer(uri, options, sslsni=0, channel_binding="prefer"), options
