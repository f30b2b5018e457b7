"""The compiler checks every structure, constant and function that Python declares for the C libraries against their headers."""

import ctypes
import re
import subprocess
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest

from neon_services.ground.libraries import SIGNATURES

REPOSITORY = Path(__file__).parents[2]
HEADERS = [*sorted(REPOSITORY.glob("neon_native/*/*.h")), REPOSITORY / "postgres_ext/waldec/waldec.h"]
#: By module: the C type or constant that each name mirrors. Python knows only the beginning of a type that ends in "...".
MIRRORS = {
    "ground.linux": {"_Iovec": "struct iovec"},
    "lanes.event_loop": {"_Event": "LaneEvent"},
    "lanes.structures": {
        "CLane": "Lane",
        "CAppendLane": "AppendLane",
        "CProposerMember": "ProposerMember",
        "CProposerLane": "ProposerLane",
    },
    "pageserver.layers.block_packing": {"_BLOCK_DTYPE": "struct neon_block"},
    "pageserver.layers.block_values": {"VALUE_DTYPE": "struct neon_value"},
    "pageserver.layers.gather": {"_BUFFER_DTYPE": "struct neon_buffer"},
    "pageserver.layers.memory_index": {"_Columns": "MemoryColumns"},
    "pageserver.layers.reader": {"_DATA": "DATA_BLOCK", "_INDEX": "INDEX_BLOCK"},
    "pageserver.layers.shared_file": {
        "_Slot": "LayerSlot",
        "_BlockTable": "BlockTable",
        "_File": "LayerFile",
        "_NO_DESCRIPTOR": "NO_DESCRIPTOR",
    },
    "pageserver.layers.thread_resources": {"CacheStatistics": "CacheStatistics"},
    "pageserver.layers.values": {kind: f"KIND_{kind}" for kind in ("IMAGE", "WAL", "WAL_INIT", "NATIVE", "TOMBSTONE")},
    "pageserver.read.pinned_read": {
        "_Snapshot": "Snapshot",
        "_Supply": "Supply",
        "_Call": "Call",
        "_BLOCK_DTYPE": "Block",
        **{f"_{kind}": kind for kind in ("DATA_BLOCK", "INDEX_BLOCK", "DIRECTORY")},
    },
    "pageserver.read.probes": {
        "_PROBE_DTYPE": "Probe",
        "_DONE": "READ_DONE",
        **{f"_{extent}": extent for extent in ("TO_BASE", "ALL_DELTAS", "LAYERS_ONLY")},
    },
    "pageserver.read.published_view": {
        "_View": "View",
        "_ENTRY_DTYPE": "LayerEntry",
        "_DELTA": "HAS_DELTA",
        "_IMAGE": "HAS_IMAGE",
    },
    "pageserver.read.thread_reads": {
        "_Timeline": "Timeline",
        "_READ_DTYPE": "Read",
        "_HISTORY_DTYPE": "HistoryRead",
        "_ROW_DTYPE": "HistoryRow",
        **{f"_{status}": f"READ_{status}" for status in ("LEFT", "DONE", "MISSING")},
    },
    "pageserver.read.thread_stream": {"_Statistics": "PagestreamStatistics", "INPUT_BYTES": "PAGESTREAM_INPUT_BYTES"},
    "proxy.https.data_rows": {
        name: name for name in ("AS_STRING", "AS_INTEGER", "AS_BOOLEAN", "AS_FLOAT", "AS_JSON", "AS_NOTHING", "IN_ARRAY")
    },
    "proxy.tcp.backends": {"_SECRET_TAG": "SECRET_TAG"},
    "proxy.tcp.channel": {f"_{step}": f"HANDSHAKE_{step}" for step in ("DONE", "WRITES", "FAILED")},
    "proxy.tcp.kept_session": {"_NO_OBSTACLE": "NO_OBSTACLE", "_CLOSED": "KEPT_CLOSED", "_TORN": "KEPT_TORN"},
    "safekeeper.streams.append_lane": {"_NOT_WAL": "APPEND_NOT_WAL"},
    "wal.decoder": {"_Result": "WalDecResult"},
    "wal.records": {
        "RECORD_DTYPE": "RecRow",
        "REF_DTYPE": "RefRow",
        **{f"REF_{flag}": f"REF_{flag}" for flag in ("WILL_INIT", "FPI", "IMAGE", "DATA", "IMPLIED_VM")},
    },
    "wal.redo_for_threads": {"_Statistics": "RedoStatistics", "_HELPERS_MAX": "REDO_HELPERS_MAX"},
    "wal.scanner": {"_Positions": "WalStream..."},
}


def c_type(kind):
    if kind in (None, ctypes.c_void_p, ctypes.c_char_p, ctypes.c_bool):
        return {None: "void", ctypes.c_bool: "bool"}.get(kind, "void *")
    return f"{'' if kind(-1).value < 0 else 'u'}int{8 * ctypes.sizeof(kind)}_t"


def mirror_checks(name, mirror):
    if isinstance(mirror, int):
        return [f"{name} == {mirror}{'u' if mirror >= 1 << 63 else ''}"]
    if isinstance(mirror, np.dtype):
        size, fields = mirror.itemsize, [(field, at, kind.itemsize) for field, (kind, at) in mirror.fields.items()]
    else:
        size = ctypes.sizeof(mirror)
        fields = [(field, getattr(mirror, field).offset, ctypes.sizeof(kind)) for field, kind in mirror._fields_]
    kind = name.removesuffix("...")
    checks = [
        f"offsetof({kind}, {field}) == {at} && sizeof((({kind} *) 0)->{field}) == {length}" for field, at, length in fields
    ]
    return checks if name.endswith("...") else [*checks, f"sizeof({kind}) == {size}"]


def function_check(name, result, *arguments):
    """A call with Python's types, none of which may need a conversion that loses something."""
    parameters = ", ".join(f"{c_type(kind)} a{n}" for n, kind in enumerate(arguments)) or "void"
    call = f"{name}({', '.join(f'a{n}' for n in range(len(arguments)))})"
    if c_type(result) == "void *":
        return f"const void *check_{name}({parameters}) {{ return {call}; }}"
    same = f"__builtin_types_compatible_p(__typeof__({call}), {c_type(result)})"
    return f'void check_{name}({parameters}) {{ _Static_assert({same}, "result of {name}"); {call}; }}'


def complaints(mirrors, signatures):
    lines = [f'#include "{header}"' for header in ("sys/uio.h", *HEADERS)]
    lines += [f'_Static_assert({check}, "{check}");' for name, mirror in mirrors for check in mirror_checks(name, mirror)]
    lines += [function_check(name, *signature) for name, signature in signatures.items()]
    includes = [f"-I{folder}" for folder in {REPOSITORY / "neon_native", *(header.parent for header in HEADERS)}]
    command = ["cc", "-fsyntax-only", "-D_GNU_SOURCE", "-Wall", "-Wconversion", "-Werror", *includes, "-x", "c", "-"]
    return subprocess.run(command, input="\n".join(lines), text=True, capture_output=True).stderr


def users_of_the_libraries():
    for path in sorted(REPOSITORY.glob("neon_services/**/*.py")):
        if re.search(r"ctypes\.Structure\)|\b(bind_native|bind_waldec|signatures)\(", path.read_text()):
            yield import_module(".".join(path.relative_to(REPOSITORY).with_suffix("").parts))


def test_python_declares_what_the_headers_declare():
    modules = list(users_of_the_libraries())
    mirrors = [
        (c_name, getattr(import_module(f"neon_services.{module}"), name))
        for module, names in MIRRORS.items()
        for name, c_name in names.items()
    ]
    structures = {
        x for module in modules for x in vars(module).values() if isinstance(x, type) and issubclass(x, ctypes.Structure)
    }
    assert not structures - {mirror for _, mirror in mirrors}, "add them to MIRRORS"
    assert {"copier_add", "lane_loop_wait", "timeline_read", "waldec_feed", "walscan_feed"} <= SIGNATURES.keys()
    assert complaints(mirrors, SIGNATURES) == ""


@pytest.mark.parametrize(
    ("mirrors", "signatures", "complaint"),
    [
        ([("LaneEvent", np.dtype([("events", "u4"), ("fd", "i4")]))], {}, "offsetof(LaneEvent, events) == 0"),
        ([("LayerSlot", np.dtype([("file", "u8"), ("visited", "u8")]))], {}, "sizeof(LayerSlot) == 16"),
        ([("READ_DONE", 2)], {}, "READ_DONE == 2"),
        ([], {"copier_add": (ctypes.c_int, ctypes.c_void_p, ctypes.c_uint64, ctypes.c_int)}, "too few arguments"),
        ([], {"copier_new": (ctypes.c_int, ctypes.c_int)}, "result of copier_new"),
        ([], {"copier_stop": (None, ctypes.c_int)}, "int-conversion"),
    ],
)
def test_a_planted_mismatch_is_found(mirrors, signatures, complaint):
    assert complaint in complaints(mirrors, signatures)
