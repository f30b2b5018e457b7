"""The control node's half of neon_admin: show progress while the command runs, which a module alone cannot."""

import secrets
from typing import Any

from ansible.plugins.action import ActionBase
from ansible.utils.display import Display


class ActionModule(ActionBase):
    """Runs the module once to start the command, and then until that has ended."""

    _supports_check_mode = False

    def run(self, tmp: str | None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        super().run(tmp, task_vars)
        arguments, shown = {**self._task.args, "job": secrets.token_hex(8)}, 0
        try:
            answer: dict[str, Any] = self._execute_module(module_args=arguments, task_vars=task_vars)
            # Ansible masks a secret wherever it occurs in a result: the password "postgres" would break a connection string.
            arguments.pop("stdin", None)
            while not answer.get("failed") and "result" not in answer:
                answer = self._execute_module(module_args={**arguments, "shown": shown}, task_vars=task_vars)
                for line in answer.pop("progress", []):
                    Display().display(line)
                    shown += 1
            return answer
        finally:
            self._remove_tmp_path(self._connection._shell.tmpdir)
