"""The calls through the C library, which a portable build of Python needs, on every build."""

import errno
import os
import select
import signal
import subprocess

import pytest

from neon_services.ground import linux


@pytest.fixture
def descriptor(tmp_path, monkeypatch):
    monkeypatch.setattr(linux, "_HAS_FLAGS", False)
    with (tmp_path / "file").open("w+b") as file:
        yield file.fileno()


@pytest.mark.parametrize("offset", [0, 5, 2**32 + 5])
def test_bytes_are_written_and_read_at_their_offset(descriptor, offset):
    assert linux.pwritev(descriptor, [b"ab", memoryview(b"-cde")[1:], b""], offset, linux.RWF_DSYNC) == 5
    assert os.pread(descriptor, 9, offset) == b"abcde"
    first, second = bytearray(2), bytearray(6)
    assert linux.preadv(descriptor, [first, memoryview(second)[1:]], offset, linux.RWF_DSYNC) == 5
    assert (first, second) == (b"ab", b"\0cde\0\0")


@pytest.mark.parametrize("call", [linux.preadv, linux.pwritev])
def test_the_kernel_gets_the_flags(descriptor, call):
    with pytest.raises(OSError) as refusal:
        call(descriptor, [bytearray(1)], 0, 1 << 30)
    assert refusal.value.errno == errno.EOPNOTSUPP


def test_the_flags_are_the_kernels():
    program = "import os; print(os.RWF_DSYNC, os.RWF_NOWAIT)"
    assert subprocess.check_output(["/usr/bin/python3", "-c", program], text=True) == f"{linux.RWF_DSYNC} {linux.RWF_NOWAIT}\n"


def test_a_pidfd_signals_its_process_until_that_has_ended():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child, open(linux.pidfd_open(child.pid), "rb") as handle:
        assert not os.get_inheritable(handle.fileno())
        assert not select.select([handle], [], [], 0)[0]
        linux.pidfd_send_signal(handle.fileno(), signal.SIGUSR1)
        assert child.wait() == -signal.SIGUSR1
        with pytest.raises(ProcessLookupError):
            linux.pidfd_send_signal(handle.fileno(), signal.SIGUSR1)
    with pytest.raises(ProcessLookupError):
        linux.pidfd_open(child.pid)
