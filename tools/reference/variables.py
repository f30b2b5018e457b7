"""variables.md, from the roles' argument specs and defaults. A description that begins with "Internal." hides its variable."""

import re
from collections.abc import Iterator
from typing import Any

import yaml

from tools.reference.pages import ROOT, codes, filled, table

#: These inventory variables become the default of a role argument, whose spec describes their keys.
_KEYS_OF = {"neon_projects": "projects_list", "neon_tenants": "tenants_list"}
_HEAD = ("variable", "type", "default", "description")

Options = dict[str, dict[str, Any]]


def options_by_role() -> dict[str, Options]:
    """Return the arguments of all entry points, each with the default that its role sets."""
    roles = {}
    for path in sorted(ROOT.glob("roles/*/meta/argument_specs.yml")):
        entries = yaml.safe_load(path.read_text())["argument_specs"].values()
        file = path.parents[1] / "defaults/main.yml"
        defaults = yaml.safe_load(file.read_text()) if file.exists() else {}
        roles[path.parents[1].name] = {
            name: option | {"default": defaults.get(name, option.get("default"))}
            for entry in entries
            for name, option in entry["options"].items()
        }
    return roles


def _is_public(option: dict[str, Any]) -> bool:
    return not option["description"].startswith("Internal.")


def _default(option: dict[str, Any], public: set[str]) -> str:
    value = option.get("default")
    if value is None:
        return "**required**" if option.get("required") else ""
    text = value if isinstance(value, str) else yaml.safe_dump(value, default_flow_style=True).removesuffix("...\n").strip()
    if not {*re.findall(r"{{ (.*?) }}", text)} <= public | {"inventory_hostname"}:
        return "*derived*"
    return f"`{text}`" if text else "empty"


def _rows(options: Options, public: set[str], prefix: str = "") -> Iterator[tuple[str, ...]]:
    for name, option in options.items():
        if _is_public(option):
            kind = codes(option["choices"]) if "choices" in option else option["type"]
            description = re.sub(r"C\((.*?)\)", r"`\1`", option["description"])
            yield f"`{prefix}{name}`", kind, _default(option, public), description
            yield from _rows(option.get("options", {}), public, f"{prefix}{name}[].")


def page() -> str:
    """Return variables.md, with a region for each role with public variables and for the keys of each list of objects."""
    roles = options_by_role()
    options = {name: option for role in roles.values() for name, option in role.items()}
    public = {name for name, option in options.items() if _is_public(option)}
    regions = {role: table(_HEAD, _rows(own, public)) for role, own in roles.items() if public & own.keys()}
    for name, argument in _KEYS_OF.items():
        regions[name] = table(("key", *_HEAD[1:]), _rows(options[argument]["options"], public))
    return filled("variables.md", regions)
