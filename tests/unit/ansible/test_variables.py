"""docs/reference/variables.md lists what an operator may set, and nothing else."""

import re
import subprocess

from module_utils.neon_topology import GROUPS
from tests.unit.ansible.conftest import ROOT
from tools.reference import variables

PAGE = (ROOT / "docs/reference/variables.md").read_text()


def first_cells(text):
    return set(re.findall(r"(?m)^\| `(\w+)` \|", text))


def test_the_page_is_up_to_date():
    done = subprocess.run([ROOT / "tools/variables", "--check"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_the_page_lists_exactly_the_inventory_groups():
    assert first_cells(PAGE.partition("## Groups")[2].partition("\n## ")[0]) == set(GROUPS)


def test_every_variable_of_the_shipped_inventories_is_listed():
    text = "".join(
        path.read_text() for name in ("example", "three-servers") for path in ROOT.glob(f"inventory/{name}/**/*.yml")
    )
    prefixes = "|".join(["neon", *variables.options_by_role()])
    used = set(re.findall(rf"\b((?:{prefixes})_\w+):", text)) - {"compute_units"}  # a key of an endpoint
    assert {"neon_zone", "neon_projects"} <= used <= first_cells(PAGE)


def test_role_arguments_that_plays_pass_are_not_listed():
    arguments = {name for options in variables.options_by_role().values() for name in options}
    plays = "".join(path.read_text() for path in (ROOT / "site.yml", *ROOT.glob("playbooks/*.yml")))
    passed = set(re.findall(r"(?m)^ +(\w+): ", plays)) & arguments
    assert "nodes_removed" in passed
    also_of_inventories = {"neon_tenants", "remote_storage_take_over", "cluster_tolerated_outages"}
    assert passed & first_cells(PAGE) <= also_of_inventories
