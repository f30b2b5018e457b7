"""What ``neon-admin`` reports to the control plane's audit log."""

import getpass
import os
import socket
from typing import Annotated, Literal

import msgspec

TEXT_MAX = 300
_Text = Annotated[str, msgspec.Meta(max_length=TEXT_MAX)]


class Command(msgspec.Struct, omit_defaults=True):
    """The body of ``POST /control/v1/audit``."""

    name: _Text
    operator: _Text
    subject: _Text = ""  #: what it acts on
    project: _Text = ""  #: the project as the operator has named it
    options: Annotated[list[_Text], msgspec.Meta(max_length=50)] = []  #: the names of the options, without their values
    outcome: Literal["", "succeeded", "refused", "failed"] = ""
    #: The ID with which the control plane has answered the report of the command's beginning.
    event_id: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] = 0
    event_project: Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9-]{1,60}\Z")] | None = None


def operator_name() -> str:
    """The person who has run this process with sudo, or else its user, and the host."""
    try:
        user = os.environ.get("SUDO_USER") or getpass.getuser()
    except (KeyError, OSError):
        user = str(os.getuid())
    return f"{user}@{socket.gethostname()}"[:TEXT_MAX]
