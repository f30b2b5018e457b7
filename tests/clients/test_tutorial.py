"""The tutorial, with neon-local and the published neonctl."""

import re

import pytest

from neon_services.local.processes import SCRIPTS
from tests.clients import install_neonctl
from tests.manual.shell import Shell
from tests.manual.transcript import masked, transcript
from tests.support.local_support import local as local

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]


def test_each_command_prints_what_the_tutorial_shows(local, tmp_path):
    local.start()
    shell = Shell(tmp_path, HOME=str(tmp_path))
    install_neonctl(shell)
    shell.install("neon-admin", "sh", "-c", f'shift; exec {SCRIPTS}/neon-admin --data {local.data} "$@"', "without --local")
    pasted = "\n".join(re.findall(r"(?m)^ +((?:DATABASE_URL=|export ).*)", local.text))
    for commands, shown, real in transcript("start/tutorial.md", shell, pasted):
        assert masked(real) == masked(shown), commands
