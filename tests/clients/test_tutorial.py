"""The tutorial and the worked examples, with neon-local and the published neonctl."""

import re

import pytest

from neon_services.local.processes import SCRIPTS
from tests.clients import install_neonctl
from tests.manual.shell import Shell
from tests.manual.transcript import transcript
from tests.support.local_support import local as local

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]


def test_each_command_prints_what_the_manual_shows(local, tmp_path):
    local.start()
    shell = Shell(tmp_path, HOME=str(tmp_path))
    install_neonctl(shell)
    admin = f'shift; exec {SCRIPTS}/neon-admin --data {local.data} "$@" 2>>progress'  # which lines it has depends on timing
    shell.install("neon-admin", "sh", "-c", admin, "without --local")
    pasted = "\n".join(re.findall(r"(?m)^ +((?:DATABASE_URL=|export ).*)", local.text))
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
