"""Takes the lock of a cluster on one host for as long as this run lives. library/neon_lock.py documents it.

The lock is an flock in a shell on the host. A keeper process on the control node feeds that shell a line every few seconds,
until the playbook's process is gone. So the lock ends with the run, and expires when the control node falls silent.
"""

import getpass
import json
import multiprocessing
import os
import shlex
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from ansible import context
from ansible.errors import AnsibleConnectionFailure
from ansible.plugins.action import ActionBase

_BUSY, _UNUSABLE, _SSH_FAILED = 75, 76, 255
_KEEPER = Path(__file__).resolve().parents[1] / "module_utils/neon_lock_keeper.py"
# /run/lock is open to every ssh user, and hidden from computes. The wait lets a run that has just ended give the lock back.
_SHELL = f"""
mkdir -m 777 "$1" 2>/dev/null; cd "$1" && exec 9<. || exit {_UNUSABLE}
flock -n 9 || {{ [ "$(head -n 1 holder)" = "$2" ] && exit 0; flock -w 3 9; }} || {{ tail -n +2 holder; exit {_BUSY}; }}
rm -f holder && (umask 022; set -C; printf '%s\\n' "$2" "$3" > holder) || exit {_UNUSABLE}
echo neon-locked
while read -r -t "$4" _; do :; done
"""
ARGUMENTS: dict[str, Any] = {
    "path": {"type": "str", "default": "/run/lock/neon-playbook"},
    "expires_s": {"type": "int", "default": 60},
}


class ActionModule(ActionBase):
    _requires_connection = True
    _supports_check_mode = False

    def run(self, tmp: str | None = None, task_vars: dict[str, Any] | None = None) -> dict[str, Any]:
        super().run(tmp, task_vars)
        _, given = self.validate_argument_spec(ARGUMENTS)
        # Not getppid(): this worker outlives a killed run, and the lock would then last as long as init.
        parent = multiprocessing.parent_process()
        assert parent is not None and parent.pid is not None
        run, machine = parent.pid, socket.gethostname()
        playbooks = " ".join(context.CLIARGS.get("args", ()))
        now = time.strftime("%F %T UTC", time.gmtime())
        holder = f"{playbooks} of {getpass.getuser()}@{machine}, process {run}, since {now}"
        shell = ["bash", "-c", _SHELL, "neon-lock", given["path"], f"{machine} {run}", holder, str(given["expires_s"])]
        if self._connection.transport == "local":
            argv = shell
        elif self._connection.transport == "ssh":
            connection = self._connection
            connection.host = connection.get_option("host") or self._play_context.remote_addr
            ssh = connection.get_option("ssh_executable")
            argv = [os.fsdecode(word) for word in connection._build_command(ssh, "ssh", connection.host, shlex.join(shell))]
        else:
            return {"changed": False, "warnings": [f"no lock against other runs: {self._connection.transport} is not ssh"]}
        status, said = self._start_keeper(argv, run, given["expires_s"])
        if status == _SSH_FAILED:
            # Ansible handles passwords and host keys, and the keeper then shares its master.
            try:
                self._low_level_execute_command("true", sudoable=False)
            except AnsibleConnectionFailure as error:  # as "unreachable" it would end a run_once task for all hosts
                return {"changed": False, "skipped": True, "msg": f"the host is unreachable: {error}"}
            status, said = self._start_keeper(argv, run, given["expires_s"])
        if status == _BUSY:
            return {"changed": False, "holder": said.splitlines()[-1] if said else "a run that has just begun"}
        return {"changed": False, "warnings": [f"no lock against other runs: {said}"] if status else []}

    def _start_keeper(self, argv: list[str], run: int, expires_s: int) -> tuple[int, str]:
        keeper = subprocess.Popen(
            [sys.executable, "-I", "-S", _KEEPER],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,  # the run's own would stay open
            start_new_session=True,
            text=True,
        )
        assert keeper.stdin is not None and keeper.stdout is not None
        with keeper.stdin:
            json.dump({"argv": argv, "run": run, "beat_s": expires_s / 12}, keeper.stdin)
        with keeper.stdout:
            status, said = json.load(keeper.stdout)
        return status, said
