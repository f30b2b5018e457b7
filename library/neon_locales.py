#!/usr/bin/python
"""Generate locales. They are listed in /etc/locale.gen, because an update of libc deletes all others."""

from __future__ import annotations

import re
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_files import write

DOCUMENTATION = r"""
module: neon_locales
short_description: Generate locales
description:
  - Needs the package C(locales). Never removes a locale, because a database may use it.
options:
  names:
    description: Locales of /usr/share/i18n/SUPPORTED. C(en_US.utf8) is the same as C(en_US.UTF-8).
    type: list
    elements: str
    required: true
"""

EXAMPLES = r"""
- name: Generate a locale
  neon_services.cluster.neon_locales:
    names: [en_US.UTF-8]
"""

RETURN = r"""
changed:
  description: Whether a locale was missing.
  type: bool
  returned: success
"""

ARGUMENTS = {"names": {"type": "list", "elements": "str", "required": True}}
SUPPORTED = Path("/usr/share/i18n/SUPPORTED")
SELECTED = Path("/etc/locale.gen")
_BUILT_IN = ("C", "C.utf8", "POSIX")


def normalized(name: str) -> str:
    """Return the name as ``locale -a`` prints it."""
    return re.sub(r"\.[^@]+", lambda charset: charset[0].lower().replace("-", ""), name)


def missing_lines(names: list[str], supported: str, selected: str) -> list[str]:
    """Return the lines that /etc/locale.gen lacks. Raises ValueError for an unknown locale."""
    lines = {}
    for line in supported.splitlines():
        name, charset = line.split()
        lines[normalized(name)] = line
        if "." not in name:  # en_IN is also en_IN.UTF-8
            lines.setdefault(normalized(f"{name}.{charset}"), line)
    if unknown := [name for name in names if normalized(name) not in (*lines, *_BUILT_IN)]:
        raise ValueError(f"unknown locale {', '.join(unknown)}: use names from {SUPPORTED}, such as en_US.UTF-8")
    return sorted({lines[name] for name in map(normalized, names) if name not in _BUILT_IN} - {*selected.splitlines()})


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    names = module.params["names"]
    if module.check_mode and not SUPPORTED.exists():
        module.exit_json(changed=True)
    try:
        selected = SELECTED.read_text()
        missing = missing_lines(names, SUPPORTED.read_text(), selected)
        generated = module.run_command(["locale", "-a"], check_rc=True)[1].split()
        changed = bool(missing or {*map(normalized, names)} - {*generated})
        if changed and not module.check_mode:
            write(SELECTED, "\n".join([*selected.splitlines(), *missing, ""]))
            module.run_command(["/usr/sbin/locale-gen", "--keep-existing"], check_rc=True)
    except (OSError, ValueError) as error:
        module.fail_json(msg=str(error))
    module.exit_json(changed=changed)


if __name__ == "__main__":
    main()
