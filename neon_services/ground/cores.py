"""The number of cores by which the services size their threads and workers."""

import os

VARIABLE = "NEON_CORES"
CORES_MAX = 4096


def usable_cores() -> int:
    """Return ``$NEON_CORES``, or else the number of cores that this process may run on.

    Some modules call this while they are imported, before a program can report errors, so a bad value ends the process here.
    """
    text = os.environ.get(VARIABLE)
    if not text:
        return len(os.sched_getaffinity(0))
    if not (text.isdecimal() and 1 <= int(text) <= CORES_MAX):
        raise SystemExit(f"error: {VARIABLE} is {text!r}: set it to a whole number from 1 to {CORES_MAX}, or unset it")
    return int(text)
