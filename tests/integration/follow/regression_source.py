"""Run Postgres's regression suite on the stock server that a project follows."""

from tests.harness.waiting import wait_until
from tests.oracles.suites.servers import Server

#: Tests that are borrowed from a later minor release can crash a stock server. The next ones wait for its recovery.
_AFTER_A_CRASH = 'for _ in $(seq 600); do pg_isready -q && exec "$@"; sleep 0.1; done; exit 1'


def run_regression(source, tests, results):
    """The outcomes, once the source accepts connections."""
    launcher = results.with_name("launcher")
    launcher.write_text(_AFTER_A_CRASH)
    server = Server(source.major, source.sockets, source.port, "postgres")
    outcomes = server.run_suite("regress", tests, results, f"--launcher=sh {launcher}", "--max-connections=3")
    wait_until(lambda: source.sql("select 1"), "the source's crash recovery", 120)
    return outcomes
