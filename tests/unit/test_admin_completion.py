"""What bash offers for a command line of neon-admin."""

from tests.harness.manual import documented
from tests.harness.manual.shell import Shell

_OFFERS = {
    "dra": "drain",
    "--data /tmp drain ''": "-h --help --json pageserver safekeeper compute-host --timeout",
    "move t": "tenant timeline",
    "move tenant shop --t": "--to --timeout",
    "undo status --tr": "--try",  # a project with the name of a command
    "'$(exit)' '' ] dra": "drain",
}


def test_commands_options_and_choices_are_completed(tmp_path):
    script = documented("source <(neon-admin completion)")
    for words in _OFFERS:
        script += f"\nCOMP_WORDS=(neon-admin {words})"
        script += '; COMP_CWORD=$((${#COMP_WORDS[@]} - 1)); _neon_admin; echo "${COMPREPLY[*]}"'
    assert Shell(tmp_path).run(script).splitlines() == list(_OFFERS.values())
