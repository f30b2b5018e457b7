"""The worked examples of masking, monitoring, API keys, import and following, with neon-local and the published neonctl."""

import pytest

from tests.clients.local_terminal import start_with_terminal
from tests.harness.manual.transcript import transcript
from tests.harness.waiting import wait_until
from tests.support.follow_support import Sources
from tests.support.local_support import local as local

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

_SOURCE_PORT = 5433  # free, because the namespace is the tests' own
#: A new branch waits only 2 s for the source's commits, which may be too short on a busy machine.
_BRANCH_AFTER_THE_WAL = """
SOURCE_URL=postgresql://mover:secret@127.0.0.1:5433/shop
neonctl() {
  local sent="select bool_or(sent_lsn >= pg_current_wal_flush_lsn()) from pg_stat_replication where state = 'streaming'"
  until [ "$(psql "$SOURCE_URL" -Atc "$sent")" = t ]; do sleep 0.1; done
  command neonctl "$@"
}
"""


class _SourcesOnThePagesPort(Sources):
    def _new(self):
        made = super()._new()
        made.port = _SOURCE_PORT
        return made


def test_each_example_prints_what_the_manual_shows(local, tmp_path):
    shell, pasted = start_with_terminal(local, tmp_path)
    pasted += "\nPROJECT=" + shell.run(f"{pasted}\nneonctl projects list --output json | jq -r '.projects[0].id'")

    shell.run(f"{pasted}psql \"$DATABASE_URL\" -c 'select 1 / 0'", status=1)
    wait_until(lambda: "division by zero" in shell.run(f"{pasted}neonctl logs query --output json"), "the error in the log")
    transcript("use/monitoring.md", shell, pasted)
    transcript("use/masking.md", shell, pasted)
    transcript("use/team.md", shell, pasted)

    # These add projects, and the commands above name none.
    with _SourcesOnThePagesPort(local.data.parent) as sources:
        sources.primary().sql(
            "alter role mover password 'secret'", "alter table orders owner to mover", "grant pg_read_all_stats to mover"
        )
        transcript("use/import-export.md", shell, pasted)
        transcript("use/follow.md", shell, pasted + _BRANCH_AFTER_THE_WAL)
