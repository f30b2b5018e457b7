#!/usr/bin/python
"""The documentation of action_plugins/neon_secrets.py."""

DOCUMENTATION = r"""
module: neon_secrets
short_description: Keep generated secrets beside the inventory
description:
  - Runs on the control node. Creates the secrets that are missing, also in check mode, and never replaces one.
  - Encrypts new secrets with the first vault password of the run. Without one it writes plain text that git ignores.
options:
  directory:
    description: Where the secrets are.
    type: path
    required: true
  generated:
    description: Names of files in C(directory). A new one gets 64 random hexadecimal digits.
    type: list
    elements: str
    default: []
  deployed:
    description: Names of the secrets that the cluster may run with. They are not generated.
    type: list
    elements: str
    default: []
  authorities:
    description: Private CAs, each with C(directory), C(zone) and, as C(chains), the certificates that hosts have now.
    type: list
    elements: dict
    default: []
  create:
    description: If false, the module only looks for faults.
    type: bool
    default: true
  recovering:
    description: Whether the cluster has had clients before, so that a new CA deserves a warning.
    type: bool
    default: false
"""

EXAMPLES = r"""
- name: Generate a password, once
  neon_services.cluster.neon_secrets:
    directory: "{{ inventory_dir }}/.neon-secrets"
    generated: [app_password]
"""

RETURN = r"""
faults:
  description: The secrets that are missing or unreadable, each with its fix. The module does not fail for them.
  type: list
  returned: success
notes:
  description: What the operator should commit, encrypt or delete.
  type: list
  returned: success
"""
