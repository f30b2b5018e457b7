"""Makes a Python on Linux like one on a Mac: copy this into a virtual environment as sitecustomize.py.

What macOS lacks is not there. A forked process that asks the system for a name or for its proxies is ended, as on a Mac.
"""

import fcntl
import mmap
import os
import platform
import resource
import select
import signal
import socket
import sys
import sysconfig
import time
import types
from collections.abc import Callable
from typing import Any

_LACKING = {
    os: "copy_file_range eventfd fdatasync getrandom getresgid getresuid getxattr listxattr memfd_create pidfd_open pipe2 "
    "posix_fadvise posix_fallocate removexattr sched_getaffinity sched_getparam sched_getscheduler sched_setaffinity "
    "sched_setscheduler setns setresgid setresuid setxattr splice timerfd_create unshare waitid "
    "O_DIRECT O_NOATIME O_PATH O_TMPFILE",
    socket: "AF_NETLINK AF_PACKET AF_VSOCK MSG_CMSG_CLOEXEC SOCK_CLOEXEC SOCK_NONBLOCK SO_BINDTODEVICE SO_PASSCRED SO_PEERCRED "
    "TCP_CORK TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    signal: "SIGPOLL SIGPWR SIGRTMAX SIGRTMIN SIGSTKFLT pidfd_send_signal sigtimedwait sigwaitinfo",
    select: " ".join(name for name in dir(select) if name.lower().startswith("epoll")),
    fcntl: "F_GETPIPE_SZ F_SETPIPE_SZ F_NOTIFY F_SETLEASE",
    resource: "prlimit RUSAGE_THREAD",
    mmap: "MAP_POPULATE MADV_HUGEPAGE",
    time: "CLOCK_BOOTTIME",
}
_BORN = os.getpid()


def _ask_the_system(answer: Callable[..., Any]) -> Callable[..., Any]:
    def ask(*args: Any, **options: Any) -> Any:
        if os.getpid() != _BORN:
            os.write(2, b"objc: initialize may have been in progress in another thread when fork() was called\n")
            os.abort()
        return answer(*args, **options)

    return ask


os.environ["_PYTHON_SYSCONFIGDATA_NAME"] = sysconfig._get_sysconfigdata_name()  # type: ignore[attr-defined]
for _module, _names in _LACKING.items():
    for _name in _names.split():
        vars(_module).pop(_name, None)
_linux = os.uname()
os.uname = lambda: type(_linux)(("Darwin", _linux.nodename, "23.5.0", "Darwin Kernel Version 23.5.0", "arm64"))
os.process_cpu_count = os.cpu_count  # type: ignore[attr-defined]
platform.mac_ver = lambda *_: ("14.5", ("", "", ""), "arm64")
sys.platform = "darwin"
sys.modules["_scproxy"] = types.ModuleType("_scproxy")
vars(sys.modules["_scproxy"]).update(dict.fromkeys(("_get_proxies", "_get_proxy_settings"), _ask_the_system(dict)))
# Debian 13 leaves out this module, with which ctypes finds libraries on a Mac. It finds none here in any case.
sys.modules["ctypes.macholib.dyld"] = types.ModuleType("ctypes.macholib.dyld")
vars(sys.modules["ctypes.macholib.dyld"])["dyld_find"] = lambda name: None
socket.getaddrinfo = _ask_the_system(socket.getaddrinfo)
