"""The tutorial and the worked examples, with neon-local and the published neonctl."""

import pytest

from tests.clients.local_terminal import start_with_terminal
from tests.harness.manual.transcript import transcript
from tests.support.local_support import local as local

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]


def test_each_command_prints_what_the_manual_shows(local, tmp_path):
    shell, pasted = start_with_terminal(local, tmp_path)
    transcript("start/tutorial.md", shell, pasted)
    transcript("use/connecting.md", shell, pasted)
    pasted += "\nPROJECT=$(neonctl projects list --output json | jq -r '.projects[0].id')"
    transcript("use/branches.md", shell, pasted)
    transcript("use/endpoints.md", shell, pasted)
    transcript("use/roles.md", shell, pasted)
    transcript("use/quotas.md", shell, pasted)
    transcript("use/kept-sessions.md", shell, pasted)
    transcript("use/restarts.md", shell, pasted)
    transcript("use/extensions.md", shell, pasted)
    transcript("use/collations.md", shell, pasted)
