"""Isolates an endpoint from its neighbours, because a Postgres superuser can run any program as that Postgres's user.

Invariants: every process of an endpoint's user is in the endpoint's control group, and has no capability. The only disk that it
can write to is the endpoint's directory; its shared memory goes with its last process. So when the group is empty, whoever gets
that user next finds nothing. The user is a number without an account, ``FIRST_UID`` plus the port of Postgres, so that the
firewall knows who may answer at which port (roles/firewall).

As a program, ``sandbox DIRECTORY CGROUP PROGRAM [ARGUMENT ...]`` runs another one in there.
"""

import ctypes
import os
import resource
import socket
import struct
import sys
from pathlib import Path

#: Above the ranges of subordinate ids and of directory services, and a multiple of 65536. roles/cluster has it, too.
FIRST_UID = 2_048_000_000

_SHARE_OF_PROCESSES = 8  # of all that the host can have: systemd allows a user half
_MS_NOSUID, _MS_NODEV, _MS_BIND, _MS_REC, _MS_SLAVE = 1 << 1, 1 << 2, 1 << 12, 1 << 14, 1 << 19
_CLONE_NEWNS, _CLONE_NEWIPC = 1 << 17, 1 << 27
_CAPABILITY_VERSION_3 = 0x20080522
_PR_SET_NO_NEW_PRIVS = 38
_SCMP_ACT_ALLOW, _SCMP_ACT_SUCCEED, _SCMP_CMP_MASKED_EQ = 0x7FFF0000, 0x00050000, 7
_libc = ctypes.CDLL(None, use_errno=True)


def _call(name: str, *arguments: object) -> None:
    if getattr(_libc, name)(*arguments):
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")


def _mount(source: str, target: Path | str, flags: int, options: str = "") -> None:
    _call("mount", source.encode(), os.fsencode(target), b"tmpfs", ctypes.c_ulong(flags), options.encode())


def drop_capabilities() -> None:
    """Drop all capabilities permanently. A change of user does that only for root."""
    _call("capset", (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)())
    _call("prctl", _PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def _ignore_linger() -> None:
    """Turn setting SO_LINGER into a no-op.

    The last process to close such a socket waits for the linger time, and a socket can be sent to the agent.
    """
    seccomp = ctypes.CDLL("libseccomp.so.2")  # systemd needs it, so it is there
    seccomp.seccomp_init.restype = ctypes.c_void_p
    rules = ctypes.c_void_p(seccomp.seccomp_init(_SCMP_ACT_ALLOW))
    arguments = {1: socket.SOL_SOCKET, 2: socket.SO_LINGER}
    when = b"".join(struct.pack("IIQQ", index, _SCMP_CMP_MASKED_EQ, 0xFFFF_FFFF, value) for index, value in arguments.items())
    call = seccomp.seccomp_syscall_resolve_name(b"setsockopt")
    error = seccomp.seccomp_rule_add_array(rules, _SCMP_ACT_SUCCEED, call, len(arguments), when) or seccomp.seccomp_load(rules)
    if error:
        raise OSError(-error, f"seccomp: {os.strerror(-error)}")


def enter(directory: Path, cgroup: Path, *, names_user: bool = False) -> None:
    """Become the owner of an endpoint's directory, and see nothing of the others. Raises OSError: then the process must end.

    With ``names_user`` the user has an account in there, without which initdb and pg_upgrade do not run.
    """
    (cgroup / "cgroup.procs").write_text("0")
    _call("unshare", _CLONE_NEWNS | _CLONE_NEWIPC)
    _mount("none", "/", _MS_REC | _MS_SLAVE)
    own = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
    uid = os.fstat(own).st_uid
    if not FIRST_UID <= uid < FIRST_UID + 65536:
        raise PermissionError(f"{directory} belongs to user {uid}, which is not that of an endpoint")
    temporary = os.open("tmp", os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=own)
    _mount("tmpfs", directory.parent, _MS_NOSUID | _MS_NODEV, "mode=755")
    directory.mkdir()
    if names_user:
        accounts = directory.with_name("_passwd")
        accounts.write_text(f"endpoint:x:{uid}:{uid}::{directory}:/usr/sbin/nologin\n")
        accounts.chmod(0o644)
        _mount(str(accounts), "/etc/passwd", _MS_BIND)
    for descriptor, place in ((own, str(directory)), (temporary, "/tmp"), (temporary, "/var/tmp")):
        _mount(f"/proc/self/fd/{descriptor}", place, _MS_BIND)
    os.chdir(directory)
    os.close(own)
    os.close(temporary)
    _mount("tmpfs", "/dev/shm", _MS_NOSUID | _MS_NODEV, "mode=1777")
    if Path("/run/dbus").exists():  # there a user could ask for a session outside of the control group
        _mount("tmpfs", "/run/dbus", _MS_NOSUID | _MS_NODEV, "mode=0")
    most = int(Path("/proc/sys/kernel/threads-max").read_text()) // _SHARE_OF_PROCESSES
    if not 0 <= resource.getrlimit(resource.RLIMIT_NPROC)[1] < most:  # a lower limit could not be raised
        resource.setrlimit(resource.RLIMIT_NPROC, (most, most))
    os.setgroups([])
    os.setresgid(uid, uid, uid)
    os.setresuid(uid, uid, uid)
    drop_capabilities()
    _ignore_linger()


if __name__ == "__main__":
    try:
        enter(Path(sys.argv[1]), Path(sys.argv[2]))
        os.execvp(sys.argv[3], sys.argv[3:])
    except OSError as error:
        sys.exit(str(error))
