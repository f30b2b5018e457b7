#!/usr/bin/python
"""Load firewall rules in such a way that a mistake in them undoes itself."""

from __future__ import annotations

import hashlib
import re
import shutil
import subprocess
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_files import put_in_place
from ..module_utils.neon_turns import wait_for_turn

DOCUMENTATION = r"""
module: neon_firewall
short_description: Load firewall rules that are rolled back unless they are confirmed
description:
  - With C(state=tried), loads the rules if the kernel has different ones; systemd rolls them back after C(undo_after_s).
  - With C(state=kept), cancels the rollback and saves the rules for the next boot. Run it through a new connection to the host.
  - The rules carry a digest of themselves as a comment, so what counts is what the kernel has, not what a file says.
  - Reports any other active firewall, since it may block what these rules allow.
options:
  rules:
    description:
      - The table C(inet neon) in nftables' language.
      - C($ssh_ports) stands for the ports of the connection that Ansible uses and of sshd's configuration.
      - C($digest) stands for the digest; it belongs into the comment of a rule.
    type: str
    required: true
  state:
    description: Whether to try the rules, or to keep them.
    type: str
    choices: [tried, kept]
    required: true
  undo_after_s:
    description: Seconds after which unconfirmed rules are rolled back.
    type: int
    default: 180
"""

EXAMPLES = r"""
- name: Load rules that are rolled back unless a second task keeps them
  neon_services.cluster.neon_firewall:
    rules: "{{ lookup('ansible.builtin.template', 'neon.nft.j2') }}"
    state: tried
    undo_after_s: 60
"""

RETURN = r"""
changed:
  description: Whether the host had other rules.
  type: bool
  returned: success
"""

ARGUMENTS = {
    "rules": {"type": "str", "required": True},
    "state": {"type": "str", "required": True, "choices": ["tried", "kept"]},
    "undo_after_s": {"type": "int", "default": 180},
}
KEPT = Path("/etc/neon-firewall.nft")
BEFORE = Path("/run/neon-firewall-before.nft")
UNDO = "neon-firewall-undo"
# Declared and deleted in one transaction with what follows: it replaces the whole table, and no packet sees it half made.
REPLACE = "table inet neon\ndelete table inet neon\n"


class FirewallError(Exception):
    """The rules cannot be loaded or kept; the message says why."""


def run(*argv: str) -> str:
    """Run a program; its output becomes the error when it fails."""
    done = subprocess.run(argv, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    if done.returncode:
        raise FirewallError(f"{' '.join(argv[:3])} failed: {done.stdout.strip()}")
    return done.stdout


def connection_port(pid: int | str = "self", proc: Path = Path("/proc")) -> int | None:
    """Return the port of the ssh connection that a process came by.

    It is read from the ancestors, because sudo removes it from the environment.
    """
    while str(pid) != "0":
        try:
            environment = (proc / str(pid) / "environ").read_bytes()
            parent = re.search(r"^PPid:\s*(\d+)", (proc / str(pid) / "status").read_text(), re.MULTILINE)
        except (FileNotFoundError, PermissionError, ProcessLookupError):
            return None
        found = re.search(rb"(?:^|\0)SSH_CONNECTION=\S+ \d+ \S+ (\d+)", environment)
        if found:
            return int(found[1])
        pid = parent[1] if parent else "0"
    return None


def configured_ports() -> set[int]:
    """Return the ports of sshd's own configuration; none where there is no sshd."""
    if not shutil.which("sshd", path="/usr/sbin"):
        return set()
    return {int(line.split()[1]) for line in run("/usr/sbin/sshd", "-T").splitlines() if line.startswith("port ")}


def complete(rules: str, ssh_ports: set[int]) -> tuple[str, str]:
    """Return the rules with ports and digest filled in, and the digest."""
    ports = f"{{ {', '.join(map(str, sorted(ssh_ports or {22})))} }}"
    rules = REPLACE + rules.replace("$ssh_ports", ports)
    digest = hashlib.sha256(rules.encode()).hexdigest()[:16]
    return rules.replace("$digest", digest), digest


def loaded() -> str:
    """Return the table as the kernel has it, which is empty when it has none."""
    if not shutil.which("nft", path="/usr/sbin"):
        return ""
    done = subprocess.run(["/usr/sbin/nft", "list", "table", "inet", "neon"], text=True, capture_output=True, check=False)
    return done.stdout if done.returncode == 0 else ""


def on_trial() -> bool:
    """Return whether the kernel has rules that are not confirmed yet."""
    return subprocess.run(["systemctl", "is-active", "--quiet", f"{UNDO}.timer"], check=False).returncode == 0


def call_off_undo() -> None:
    """Stop the timer, if there is one."""
    subprocess.run(["systemctl", "stop", f"{UNDO}.timer"], capture_output=True, check=False)


def attempt(rules: str, undo_after_s: int) -> None:
    """Load the rules; systemd takes them back unless ``call_off_undo`` comes first."""
    if not on_trial():  # else a run was cut off: nobody has come through those rules, and what was before them comes back
        BEFORE.write_text(REPLACE + loaded())
    staged = BEFORE.with_name("neon-firewall-new.nft")
    staged.write_text(rules)
    run("/usr/sbin/nft", "--check", "--file", str(staged))
    call_off_undo()
    timer = [f"--unit={UNDO}", f"--on-active={undo_after_s}", "--timer-property=AccuracySec=1s"]
    run("systemd-run", "--quiet", *timer, "/usr/sbin/nft", "--file", str(BEFORE))
    run("/usr/sbin/nft", "--file", str(staged))


def keep(rules: str, digest: str) -> None:
    """Call the undoing off, and have the rules loaded by the next boot. Raises FirewallError when it was too late."""
    call_off_undo()
    if digest not in loaded():
        raise FirewallError("the new rules were rolled back before a new connection confirmed them: check that they allow ssh")
    staged = KEPT.with_name(f"{KEPT.name}.new")
    staged.write_text(rules)
    put_in_place(staged, KEPT)  # an empty file would leave all ports open after the next boot


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    try:
        if not module.check_mode:
            wait_for_turn("firewall")
        living = connection_port()
        rules, digest = complete(module.params["rules"], configured_ports() | ({living} if living else set()))
        missing = digest not in loaded() or not KEPT.exists() or KEPT.read_text() != rules
        if missing and not module.check_mode:
            if module.params["state"] == "tried":
                attempt(rules, module.params["undo_after_s"])
            else:
                keep(rules, digest)
    except (FirewallError, OSError) as error:
        module.fail_json(msg=str(error))
    module.exit_json(changed=missing)


if __name__ == "__main__":
    main()
