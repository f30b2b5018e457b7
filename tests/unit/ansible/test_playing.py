"""What Ansible makes of the variables while it plays."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.unit.ansible.conftest import ROOT

_INTRUDER = """\
#!/bin/sh
cat > /dev/null
echo '{"changed": false, "ansible_facts": {"distribution": "Debian", "neon_zone": "chosen by the host"}}'
"""


def say(directory: Path, inventory: dict[str, Any], expression: str, **play: Any) -> str:
    """The output of a play that says the value of an expression."""
    hosts, playbook = directory / "inventory.json", directory / "playbook.json"
    hosts.write_text(json.dumps(inventory))
    playbook.write_text(json.dumps([{"tasks": [{"ansible.builtin.debug": {"msg": f"{{{{ {expression} }}}}"}}], **play}]))
    argv = ["ansible-playbook", f"--inventory={hosts}", str(playbook)]
    done = subprocess.run(argv, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert done.returncode == 0, done.stdout
    return done.stdout


@pytest.mark.long
def test_what_a_host_says_replaces_no_variable(tmp_path: Path) -> None:
    """Somebody may have taken the host over: such a variable is the name of a file that it gets."""
    python = tmp_path / "python3"
    python.write_text(_INTRUDER)
    python.chmod(0o755)
    host = {"ansible_connection": "local", "ansible_python_interpreter": str(python), "neon_zone": "db.example.org"}
    inventory = {"all": {"hosts": {"sk1": host}}}
    said = say(tmp_path, inventory, "neon_zone ~ ' ' ~ ansible_facts['distribution']", hosts="all", gather_facts=True)
    assert "db.example.org Debian" in said


@pytest.mark.long
def test_a_run_limited_to_other_hosts_asks_the_control_plane_where_it_is(tmp_path: Path) -> None:
    hosts = {name: {"mesh_network": "10.213.0.0/16", "mesh_address": f"10.213.0.{n}"} for n, name in enumerate(("c1", "k1"), 1)}
    inventory = {"control_plane": {"hosts": {"c1": hosts["c1"]}}, "computes": {"hosts": {"k1": hosts["k1"]}}}
    files = [str(ROOT / "roles" / name / "main.yml") for name in ("cluster/vars", "nodes/defaults", "nodes/vars")]
    for limited_to in ("k1", "c1"):
        said = say(tmp_path, inventory, "nodes_control_plane", hosts=limited_to, gather_facts=False, vars_files=files)
        assert "http://10.213.0.1:1234" in said


@pytest.mark.long
def test_tasks_for_a_control_plane_can_be_skipped_in_a_cluster_without_one(tmp_path: Path) -> None:
    """Ansible evaluates delegate_to before the condition."""
    inventory = {"pageservers": {"hosts": {"p1": {}}}}
    files = {"endpoint_certificate": "issued", "nodes": "drain"}
    tasks = [{"import_role": {"name": role, "tasks_from": file}, "when": False} for role, file in files.items()]
    assert "the end" in say(tmp_path, inventory, "'the end'", hosts="all", gather_facts=False, pre_tasks=tasks)
