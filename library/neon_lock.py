#!/usr/bin/python
"""The documentation of action_plugins/neon_lock.py."""

DOCUMENTATION = r"""
module: neon_lock
short_description: Hold a lock on a host until this run ends
description:
  - The lock ends with the process of ansible-playbook, also when that is killed. A run may take its own lock again.
  - Works with the connection types C(ssh) and C(local), and warns with others.
  - Needs no root on the host. Skips an unreachable host.
options:
  path:
    description: The lock, a directory on the host.
    type: str
    default: /run/lock/neon-playbook
  expires_s:
    description: The lock expires when the host has not heard from the control node for so many seconds.
    type: int
    default: 60
"""

EXAMPLES = r"""
- name: Lock the host against other runs
  neon_services.cluster.neon_lock:
    expires_s: 60
  register: lock
  failed_when: lock.holder is defined
"""

RETURN = r"""
holder:
  description: The playbook, user, machine, process and start time of the run that has the lock.
  type: str
  returned: when another run has the lock
"""
