"""The terminal of the tutorial, in which the manual's worked examples run."""

import re

from neon_services.local.processes import SCRIPTS
from tests.clients import install_neonctl
from tests.harness.manual.shell import Shell


def start_with_terminal(local, tmp_path):
    """Start neon-local. Return a shell, and the printed lines that a user pastes into it."""
    local.start()
    shell = Shell(tmp_path, HOME=str(tmp_path))
    install_neonctl(shell)
    admin = f'shift; exec {SCRIPTS}/neon-admin --data {local.data} "$@" 2>>progress'  # which lines it has depends on timing
    shell.install("neon-admin", "sh", "-c", admin, "without --local")
    pasted = "\n".join(re.findall(r"(?m)^ +((?:DATABASE_URL=|export ).*)", local.text))
    return shell, pasted
