#!/usr/bin/python
"""Install the keys and tokens of a machine's services."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.neon_files import write

DOCUMENTATION = r"""
module: neon_tokens
short_description: Install the keys and tokens of a machine's services
description:
  - Services that already run without keys would reject clients that have no token yet. So authentication is off at first on
    their machine, which the file C(keys.pem.open) marks. Delete it when every service has a token.
  - After a key rotation, the file C(renew) marks that this machine's endpoints may have older tokens. Delete it when none has.
options:
  directory:
    description: Directory of the files. Other files in it are deleted.
    type: path
    required: true
  public_keys:
    description: Text of C(keys.pem), which is world-readable.
    type: str
    required: true
  private_files:
    description: Text of the other files, by name.
    type: dict
    required: true
  others:
    description:
      - The public keys that all machines have, this one too.
      - If most machines accept the new tokens, one that does not has missed a key rotation, and gets the others' keys.
    type: list
    elements: str
    default: []
  open_keys:
    description: Public keys that only stand in while a cluster has no secret. Any others may replace them.
    type: str
    default: ""
  user:
    description: The user that reads the private files.
    type: str
    required: true
  groups:
    description: By name of a file, a group that reads it, too.
    type: dict
    default: {}
  asked:
    description: Whether to require authentication once every service has a token.
    type: bool
    default: true
"""

EXAMPLES = r"""
- name: Install the keys and tokens of a safekeeper
  neon_services.cluster.neon_tokens:
    directory: /etc/neon/tokens
    public_keys: "{{ cluster_token_secret | neon_public_keys(1) }}"
    private_files: "{{ cluster_token_secret | neon_token_files(1, ['safekeepers']) }}"
    user: neon
"""

RETURN = r"""
files:
  description: The files that the module has changed.
  type: list
  returned: success
open:
  description: Whether authentication is still off on this machine.
  type: bool
  returned: success
renew:
  description: Whether endpoints here may still run with older tokens.
  type: bool
  returned: success
"""

ARGUMENTS = {
    "directory": {"type": "path", "required": True},
    "public_keys": {"type": "str", "required": True},
    "private_files": {"type": "dict", "required": True, "no_log": True},
    "others": {"type": "list", "elements": "str", "default": []},
    "open_keys": {"type": "str", "default": "", "no_log": False},
    "user": {"type": "str", "required": True},
    "groups": {"type": "dict", "default": {}},
    "asked": {"type": "bool", "default": True},
}
KEYS, OPEN, RENEW = "keys.pem", "keys.pem.open", "renew"
UNITS = Path("/etc/systemd/system")
#: The units of services that can ask for tokens.
ASKING = ("safekeeper@*.service", "pageserver@*.service", "control_plane.service", "compute_agent.service")


class TokenError(Exception):
    """The new keys would lock out those who have tokens now."""


def _keys(text: str) -> set[str]:
    return set(text.split("-----BEGIN ")[1:])


def plan(
    seen: Mapping[str, str],
    public_keys: str,
    private: Mapping[str, str],
    *,
    asked: bool,
    runs: bool,
    others: Sequence[str] = (),
    open_keys: str = "",
) -> dict[str, str]:
    """Return the desired content of all files of the directory.

    ``runs`` says that services of this machine have run before. Raises TokenError.
    """
    before, now = _keys(seen.get(KEYS, "")), _keys(public_keys)
    was_away = 2 * sum(len(_keys(text) & now) >= 2 for text in others) > len(others)
    if before and before != _keys(open_keys) and len(before & now) < 2 and not was_away:
        raise TokenError(
            "the new keys would invalidate the tokens in use: raise cluster_token_epoch by one at a time. To change "
            f"cluster_token_secret, delete {KEYS} on all hosts first; authentication is then off until the run ends"
        )
    wanted = {KEYS: public_keys, **private}
    if not asked or OPEN in seen or (runs and not before):
        wanted[OPEN] = ""
    if RENEW in seen or (runs and before != now):
        wanted[RENEW] = ""
    return wanted


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    p = module.params
    directory, private = Path(p["directory"]), p["private_files"]
    os.umask(0o022)
    try:
        seen = {path.name: path.read_text() for path in directory.iterdir()} if directory.exists() else {}
        runs = any(next(UNITS.glob(unit), None) for unit in ASKING)
        wanted = plan(
            seen, p["public_keys"], private, asked=p["asked"], runs=runs, others=p["others"], open_keys=p["open_keys"]
        )
        # what opens or renews comes first: a run that is cut off must not leave keys without it
        changed = [name for name in (OPEN, RENEW, *wanted) if name in wanted and seen.get(name) != wanted[name]]
        changed += [name for name, group in p["groups"].items() if name in seen and (directory / name).group() != group]
        gone = seen.keys() - wanted.keys()
        if not module.check_mode:
            directory.mkdir(mode=0o755, parents=True, exist_ok=True)
            for name in changed:
                group = p["groups"].get(name, "")
                secret = {"owner": p["user"], "group": group, "mode": 0o640 if group else 0o600} if name in private else {}
                write(directory / name, wanted[name], **secret)
            for name in gone:
                (directory / name).unlink()
    except (TokenError, OSError, LookupError) as error:
        module.fail_json(msg=f"{directory}: {error}")
    files = sorted({*changed, *gone})
    module.exit_json(changed=bool(files), files=files, open=OPEN in wanted, renew=RENEW in wanted)


if __name__ == "__main__":
    main()
