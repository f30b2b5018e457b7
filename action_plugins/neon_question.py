"""Asks the operator a question. library/neon_question.py documents it."""

import os
import select
from typing import Any

from ansible.plugins.action import ActionBase

ARGUMENTS: dict[str, Any] = {"prompt": {"type": "str", "required": True}, "timeout_s": {"type": "int"}}
# Ansible imports this before it forks the worker, which has no standard streams. Its own way for workers to prompt fails on a
# terminal that is not the controlling one, where vars_prompt works.
_TERMINAL = (os.dup(0), os.dup(1)) if os.isatty(0) else None


class ActionModule(ActionBase):
    BYPASS_HOST_LOOP = True
    _requires_connection = False

    def run(self, tmp: str | None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        super().run(tmp, task_vars)
        _, given = self.validate_argument_spec(ARGUMENTS)
        typed = b""
        if _TERMINAL is not None:
            keyboard, screen = _TERMINAL
            os.write(screen, f"{given['prompt']}: ".encode())
            if select.select([keyboard], [], [], given["timeout_s"])[0]:
                typed = os.read(keyboard, 4096)
            else:
                os.write(screen, b"\n")
        return {"changed": False, "answer": typed.decode(errors="replace").strip()}
