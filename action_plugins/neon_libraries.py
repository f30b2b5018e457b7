"""The control node's half of neon_libraries: send the sources, keep what was made of them.

Invariant: the archive is there whole or not at all.
"""

import base64
import os
import tarfile
import tempfile
from pathlib import Path
from typing import Any

from ansible.plugins.action import ActionBase


class ActionModule(ActionBase):
    """Runs the module with the sources beside it; what it made is no part of the task's result."""

    TRANSFERS_FILES = True
    _requires_connection = True
    _supports_check_mode = True

    def run(self, tmp: str | None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        super().run(tmp, task_vars)
        arguments = dict(self._task.args)
        archive = Path(arguments["archive"])
        try:
            if self._task.check_mode:
                return {"changed": False, "skipped": True}
            with tempfile.TemporaryDirectory(dir=archive.parent, prefix="build-") as scratch:
                sources = Path(scratch, "sources")
                with tarfile.open(sources, "w:gz") as packed:
                    for folder in ("neon_native", "postgres_ext"):
                        packed.add(Path(arguments["project"], folder), arcname=folder)
                remote = self._connection._shell.join_path(self._connection._shell.tmpdir, "sources")
                arguments["sources"] = self._transfer_file(str(sources), remote)
                answer = self._execute_module(module_args=arguments, task_vars=task_vars)
                if not answer.get("failed"):
                    made = Path(scratch, "made")
                    with made.open("wb") as file:
                        file.write(base64.b64decode(answer.pop("content")))
                        file.flush()
                        os.fsync(file.fileno())  # an archive that exists is never built again
                    made.rename(archive)
            return answer
        finally:
            self._remove_tmp_path(self._connection._shell.tmpdir)
