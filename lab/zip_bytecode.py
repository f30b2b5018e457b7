"""Installed in the hosts of tests, where each Python imports it: a cache of the bytecode of modules in zip files.

Ansible sends every task as a zip file of sources, and compiling them again takes half of a short task's CPU time.
"""

import _imp
import marshal
import os
import zipimport
from types import CodeType

_compile = zipimport._compile_source


def _compile_once(path: str, source: bytes) -> CodeType:
    # Imported late, so that programs without a zip file start as fast as before.
    from importlib.util import source_hash
    from pathlib import Path

    cached = Path("/run/lab-bytecode", source_hash(source).hex())  # the hash differs between versions of Python
    if not cached.exists():
        cached.parent.mkdir(exist_ok=True)
        staged = cached.with_suffix(f".{os.getpid()}")
        staged.write_bytes(marshal.dumps(_compile(path, source)))
        staged.rename(cached)
    code = marshal.loads(cached.read_bytes())
    _imp._fix_co_filename(code, path)
    return code


if os.geteuid() == 0:
    zipimport._compile_source = _compile_once
