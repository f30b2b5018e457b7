#!/usr/bin/python
"""The documentation of action_plugins/neon_question.py."""

DOCUMENTATION = r"""
module: neon_question
short_description: Ask the operator a question that may stay unanswered
description:
  - Unlike C(vars_prompt), it can depend on earlier answers. Unlike M(ansible.builtin.pause), it keeps the answer when it has a
    timeout, and does not warn without a terminal.
options:
  prompt:
    description: The question.
    type: str
    required: true
  timeout_s:
    description: How long to wait for the answer, in seconds. By default there is no limit.
    type: int
"""

EXAMPLES = r"""
- name: Ask for a name
  neon_services.cluster.neon_question:
    prompt: The project's name
    timeout_s: 60
  register: asked
"""

RETURN = r"""
answer:
  description: What the operator has typed. Empty without a terminal.
  type: str
  returned: success
"""
