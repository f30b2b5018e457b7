"""The product with a planted bug, in a copy of its sources."""

import inspect
import shutil
import subprocess
import textwrap

from neon_services.local.services import POSTGRES
from tests.support.cluster import LIBRARIES, REPOSITORY, installed_major


def plant(monkeypatch, function, old, new):
    source, made = textwrap.dedent(inspect.getsource(function := inspect.unwrap(function))), {}
    assert source.count(old) == 1
    exec(source.replace(old, new), function.__globals__, made)
    monkeypatch.setattr(function, "__code__", made[function.__name__].__code__)


def planted(directory, path, old, new):
    """The environment of a process in which that text of a file of the pageserver, in Python or C, is replaced."""
    for top in {path.partition("/")[0], "neon_native"}:
        shutil.copytree(REPOSITORY / top, directory / top)
    text = (directory / path).read_text()
    assert text.count(old) == 1, f"{path} has changed"
    (directory / path).write_text(text.replace(old, new))
    if path.endswith(".py"):
        return {"PYTHONPATH": str(directory)}
    libraries = shutil.copytree(LIBRARIES, directory / "lib", ignore=shutil.ignore_patterns("objects", "*.o.d"))
    major, top = installed_major(), path.partition("/")[0]
    target = libraries / ("native/libneon_native.so" if top == "neon_native" else f"pg{major}/libneon_waldec.so")
    options = [f"OUT={target.parent}", f"PG_CONFIG={POSTGRES}/{major}/bin/pg_config", "CC=cc -w"]
    subprocess.run(["make", "-s", "-j2", *options, target], cwd=directory / top, check=True)
    return {"NEON_LIB_DIR": str(libraries)}


# Only for rows of three columns, so that the catalogs stay readable.
_TUPLES, _SKIP = "postgres_ext/inline_redo/heap_tuples.c", "skip(&old, old.left - suffix)"
WRONG_SUFFIX = _TUPLES, _SKIP, f"((logged.t_infomask2 & HEAP_NATTS_MASK) == 3 || {_SKIP})"
BROKEN_HOT_CHAIN = _TUPLES, "record.new_offnum, hot);", "record.new_offnum, hot && HeapTupleHeaderGetNatts(tuple) != 3);"
