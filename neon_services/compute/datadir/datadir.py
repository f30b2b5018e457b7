"""Make a compute's data directory from a basebackup, without any relation data.

Invariant: the directory is useless without the ``neon`` library (``pg_wal`` and ``base`` are links that only the library
gives a meaning), and with it, every block that is not in a local file is marked absent in the block map.

The basebackup is Neon's tar plus two members of ours in front of ``global/pg_control``: ``neon.relation_sizes`` (the size of
every relation fork) and ``neon.catalog_pages`` (the pages of the first connection). ``pg_control`` is last, so a
truncated stream is noticed.
"""

import contextlib
import io
import os
import re
import tarfile
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

import numpy as np

from neon_services.compute.datadir import block_map
from neon_services.compute.datadir.running_xids import running_at_start
from neon_services.compute.datadir.slru_spool import LARGE_FILES, RELATION_FILE, SLRU_SEGMENT
from neon_services.compute_host.postgres_messages import NEEDS_PRIMARY
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.errors import NeonError, ProtocolViolation
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.lsn import XLOG_BLCKSZ, Lsn, skip_page_header
from neon_services.ground.postgres_majors import postgres_major
from neon_services.protocols.aux_files import ALTER_SYSTEM, BRANCHED, ORIGIN, ORIGINS_FILE, is_aux_file
from neon_services.protocols.follow import PLAIN_ROLE, SUPERUSER_FILE
from neon_services.protocols.open_transactions import OPEN_TRANSACTIONS, OpenTransactions
from neon_services.protocols.packed_statistics import unpack
from neon_services.protocols.replication_slots import Slot, slots_of, snapshots_of
from neon_services.protocols.slru_pages import LAZY_KIND_FACTOR, LAZY_XACT, SLRU_DIRECTORIES, segment_path
from neon_services.wal.control_data import ControlFile
from neon_services.wal.first_checkpoint import FirstCheckpoint, make_first_checkpoint, parse_previous_lsn
from neon_services.wal.standby_start import make_standby_start

WAL_DESCRIPTOR = 977  # where the library opens the real directories; the links carry the numbers
BASE_DESCRIPTOR = 978
WAL_DIRECTORY = "pg_wal.neon"
BASE_DIRECTORY = "base.neon"
NO_BASEBACKUP_FILE = "neon.no_basebackup"
CONTROL_FILE = "global/pg_control"
SIZES_MEMBER = "neon.relation_sizes"
PAGES_MEMBER = "neon.catalog_pages"
SIGNAL_MEMBERS = ("neon.signal", "zenith.signal")
DEFAULT_TABLESPACE, GLOBAL_TABLESPACE = 1663, 1664
INIT_FORK = 3
SEGMENT_BLOCKS = 131072

_LINKS_MAX = 10_000  # to one file; ext4 allows 65,000
_DIRECTORIES = (
    *("base", "global", "pg_commit_ts", "pg_dynshmem", "pg_logical", "pg_logical/mappings", "pg_logical/snapshots"),
    *("pg_multixact", "pg_multixact/members", "pg_multixact/offsets", "pg_notify", "pg_replslot", "pg_serial"),
    *("pg_snapshots", "pg_stat", "pg_stat_tmp", "pg_subtrans", "pg_tblspc", "pg_twophase", "pg_wal"),
    *("pg_wal/archive_status", "pg_xact"),
)
#: What a start needs of a basebackup. Above all no settings: those are compute_ctl's to write, and some of them run commands.
_TAKEN = re.compile(
    r"PG_VERSION|global/pg_filenode\.map|base/\d+/(PG_VERSION|pg_filenode\.map)"
    rf"|{RELATION_FILE.pattern}|pg_twophase/[0-9A-F]+|{SLRU_SEGMENT.pattern}"
)
_PROPOSER_SLOTS = 2  # while one walproposer takes over from another
_FORK_SUFFIX = {0: "", 1: "_fsm", 2: "_vm", 3: "_init"}


@dataclass(frozen=True, slots=True)
class DataDirectory:
    """A data directory that was built from a basebackup."""

    path: Path
    base_lsn: Lsn
    checkpoint_lsn: Lsn
    system_id: int
    pg_major: int
    relation_forks: int
    pushed_pages: int
    slots: tuple[Slot, ...]
    first_wal: bytes = b""  #: the WAL from the base LSN to the end of the first record
    system_settings: bytes = b""  #: what ALTER SYSTEM has set
    is_branch: bool = False  #: the data may still have their parent's subscriptions and jobs
    needed_settings: dict[str, int | str] = field(default_factory=dict)  #: Postgres does not start on these data with less
    built_ns: int = 0  #: the file system's time of the build; no file that Postgres writes is older
    stand_in: str = ""  #: the superuser to use, in data of an outside Postgres that lack cloud_admin


@dataclass(slots=True)
class _Members:
    """A basebackup in memory: what is written as it is, and what the builder works with."""

    directories: list[str] = field(default_factory=list)
    files: dict[str, bytes] = field(default_factory=dict)
    control: bytes = b""
    signal: str | None = None
    sizes: bytes | None = None
    pages: bytes = b""
    lazy_xact: bytes = b""
    system_settings: bytes = b""
    is_branch: bool = False
    stand_in: str = ""
    open_transactions: OpenTransactions = field(default_factory=OpenTransactions)


def build_data_directory(
    path: Path,
    basebackup: bytes,
    base_lsn: Lsn | None,
    ttid: TenantTimelineId,
    spool: Path | None = None,
    adopt: Callable[[Path, np.ndarray], block_map.LocalForks] | None = None,
    *,
    standby: bool = False,
    follows: bool = False,
) -> DataDirectory:
    """Build ``path``, which must not exist, from an uncompressed basebackup tar taken at ``base_lsn``.

    If that is None, the tar's own LSN is used.

    ``spool`` is the directory of the SlruSpool that the tar went through; it becomes ``path``. ``adopt`` moves relation
    files of an earlier run there, and gives them the sizes of the basebackup.
    A ``standby`` that ``follows`` the WAL needs the spool.
    Raises ProtocolViolation when the basebackup is not complete or makes no sense, OSError when the disk refuses.
    """
    members = _read_members(basebackup)
    major = _major_of(members)
    base_lsn = _lsn_of(members) if base_lsn is None else base_lsn
    if follows or standby:
        start = _standby_start(members, base_lsn, major, spool, follows=follows)
    else:
        start = make_first_checkpoint(members.control, base_lsn, parse_previous_lsn(members.signal), major)
    sizes, pages = _relations(members, bool(start.control.data_checksum_version))
    pages = pages if adopt is None else pages[:0]

    path.mkdir(mode=0o700)
    if spool is not None:
        spool.replace(path)
    adopted = None if adopt is None else adopt(path, sizes)
    _make_directories(path, members, sizes)
    for name, content in (members.files | snapshots_of(members.files)).items():
        _write(path / _placed(name), unpack(name, content))
    _place_large_files(path)
    _pad_slrus(path, start, major)
    _place_lazy_segments(path, members.lazy_xact, major)
    _write(path / CONTROL_FILE, [start.control.to_bytes()])
    for name, writes in start.segments.items():
        _write_sparse(path / WAL_DIRECTORY / name, start.control.xlog_seg_size, writes)
    _install_pages(path, sizes, pages)
    identity = block_map.MapIdentity(start.control.system_identifier, base_lsn, ttid)
    block_map.write_map(path / block_map.MAP_FILE, block_map.build_map(identity, sizes, pages, adopted))
    _guard(path)
    return DataDirectory(
        path=path,
        base_lsn=base_lsn,
        checkpoint_lsn=start.checkpoint_lsn,
        system_id=start.control.system_identifier,
        pg_major=major,
        relation_forks=len(sizes),
        pushed_pages=len(pages),
        slots=slots_of(members.files),
        first_wal=start.wal,
        system_settings=members.system_settings,
        is_branch=members.is_branch,
        stand_in=members.stand_in,
        built_ns=(path / CONTROL_FILE).stat().st_mtime_ns,
        needed_settings={
            **_needed_settings(members.files, start.control, major),
            **(standby_settings(start.control) if standby else {}),
        },
    )


def standby_settings(control: ControlFile) -> dict[str, int]:
    """Return the settings that must be at least as high on a standby as on its primary."""
    return {
        "max_connections": control.max_connections,
        "max_worker_processes": control.max_worker_processes,
        "max_wal_senders": control.max_wal_senders,
        "max_prepared_transactions": control.max_prepared_xacts,
        "max_locks_per_transaction": control.max_locks_per_xact,
    }


def _standby_start(members: _Members, base_lsn: Lsn, major: int, spool: Path | None, *, follows: bool) -> FirstCheckpoint:
    known = members.open_transactions
    if not follows and (spool is None or not known.first_xid):
        # Older history may have more xids without an outcome than a standby has room for. They count as aborted.
        return make_standby_start(members.control, base_lsn, major)
    assert spool is not None
    prepared = [content for name, content in members.files.items() if name.startswith("pg_twophase/")]
    running = running_at_start(spool / "pg_xact", ControlFile.parse(members.control), known, prepared)
    return make_standby_start(members.control, base_lsn, major, _record_before(members) if follows else None, running)


def _record_before(members: _Members) -> Lsn:
    if members.signal is not None and members.signal.endswith(("none", "invalid")):
        raise NeonError(f"{NEEDS_PRIMARY}: nothing has been written there yet", code=ErrorCode.REPLICA_NEEDS_PRIMARY)
    return parse_previous_lsn(members.signal)


def _needed_settings(files: dict[str, bytes], control: ControlFile, major: int) -> dict[str, int | str]:
    needed: dict[str, int | str] = {}
    if prepared := sum(name.startswith("pg_twophase/") for name in files):
        needed["max_prepared_transactions"] = max(prepared, control.max_prepared_xacts)
        needed["max_locks_per_transaction"] = control.max_locks_per_xact
        needed["max_connections"] = control.max_connections  # the lock tables grow with it, too
    slots = slots_of(files)
    origins = len(files.get(ORIGINS_FILE, b"")) // ORIGIN.size
    if slots or origins:
        needed["max_replication_slots"] = len(slots) + _PROPOSER_SLOTS
        setting = postgres_major(major).origins_setting
        needed[setting] = max(int(needed.get(setting, 0)), origins)
    if any(slot.is_logical for slot in slots) and not postgres_major(major).decodes_on_demand:
        needed["wal_level"] = "logical"
    return needed


def _read_members(basebackup: bytes) -> _Members:
    members = _Members()
    try:
        with tarfile.open(fileobj=io.BytesIO(basebackup), mode="r:") as archive:
            for member in archive:
                name = str(PurePosixPath(member.name))
                if name.startswith("/") or ".." in PurePosixPath(name).parts:
                    raise ProtocolViolation(f"the basebackup has a member outside of the directory: {member.name!r}")
                if member.isdir():
                    members.directories.append(name)
                elif member.isfile():
                    reader = archive.extractfile(member)
                    assert reader is not None
                    _take_file(members, name, reader.read())
                else:
                    raise ProtocolViolation(f"the basebackup has a member that is neither file nor directory: {member.name!r}")
    except tarfile.TarError as error:
        raise ProtocolViolation(f"the basebackup is not a tar file: {error}") from error
    if not members.control:
        raise ProtocolViolation(f"the basebackup is not complete: {CONTROL_FILE} is missing")
    if members.sizes is None:
        raise ProtocolViolation(
            f"the basebackup has no {SIZES_MEMBER}: the pageserver does not know --skeleton, which a stock Postgres needs"
        )
    return members


def _take_file(members: _Members, name: str, content: bytes) -> None:
    if name == CONTROL_FILE:
        members.control = content
    elif name == SIZES_MEMBER:
        members.sizes = content
    elif name == PAGES_MEMBER:
        members.pages = content
    elif name == LAZY_XACT:
        members.lazy_xact = content
    elif name in SIGNAL_MEMBERS:
        members.signal = members.signal or content.decode("utf-8", "replace")
    elif name == ALTER_SYSTEM:
        members.system_settings = content
    elif name == OPEN_TRANSACTIONS:
        members.open_transactions = OpenTransactions.decode(content)
    elif name == BRANCHED:
        members.is_branch = True
    elif name == SUPERUSER_FILE and re.fullmatch(PLAIN_ROLE.encode(), content):
        members.stand_in = content.decode()
    elif _TAKEN.fullmatch(name) or is_aux_file(name):
        members.files[name] = content


def _lsn_of(members: _Members) -> Lsn:
    """Return the basebackup's LSN.

    The control file says where the next record begins, which is after a page's header if the last record filled its page.
    """
    redo = ControlFile.parse(members.control).checkpoint.redo
    page = Lsn(redo - redo % XLOG_BLCKSZ)
    return page if skip_page_header(page) == redo else redo


def _major_of(members: _Members) -> int:
    text = members.files.get("PG_VERSION", b"").decode("ascii", "replace").strip()
    if not text.isdecimal():
        raise ProtocolViolation(f"PG_VERSION in the basebackup is not a number: {text!r}")
    return int(text)


def _relations(members: _Members, data_checksums: bool) -> tuple[np.ndarray, np.ndarray]:
    """Return the sizes and pushed pages of the forks in the block map, which has all but those of unlogged relations."""
    sizes = block_map.parse_relation_sizes(members.sizes or b"")
    # pages rebuilt from WAL carry no checksum; where the cluster has them, the library computes them page by page
    pages = block_map.parse_catalog_pages(b"" if data_checksums else members.pages)
    shared = sizes["spc"] == GLOBAL_TABLESPACE
    wrong = (sizes["fork"] > INIT_FORK) | (shared != (sizes["db"] == 0)) | (~shared & (sizes["spc"] != DEFAULT_TABLESPACE))
    if wrong.any():
        row = sizes[wrong][0]
        raise ProtocolViolation(
            f"relation {row['spc']}/{row['db']}/{row['rel']} fork {row['fork']} in the basebackup is in a tablespace or fork "
            "that a compute does not know"
        )
    unlogged = _relation_keys(sizes[sizes["fork"] == INIT_FORK])
    if len(unlogged):
        # all that there is of them is in files of the basebackup
        sizes = sizes[~np.isin(_relation_keys(sizes), unlogged)]
        pages = pages[~np.isin(_relation_keys(pages), unlogged)]
    return sizes, pages


def _relation_keys(rows: np.ndarray) -> np.ndarray:
    return (rows["db"].astype(np.uint64) << np.uint64(32)) | rows["rel"]


def _placed(name: str) -> str:
    """Return the path of a basebackup's member in the data directory, where the two guarded directories are renamed."""
    top, slash, rest = name.partition("/")
    return {"pg_wal": WAL_DIRECTORY, "base": BASE_DIRECTORY}.get(top, top) + slash + rest


def _make_directories(path: Path, members: _Members, sizes: np.ndarray) -> None:
    names = dict.fromkeys(_DIRECTORIES)
    names.update(dict.fromkeys(sorted(members.directories)))
    names.update(dict.fromkeys(f"base/{db}" for db in np.unique(sizes["db"]) if db))
    for name in names:
        if name != ".":
            (path / _placed(name)).mkdir(mode=0o700, parents=True, exist_ok=True)


def _place_large_files(path: Path) -> None:
    if (spooled := path / LARGE_FILES).exists():
        for file in list(spooled.iterdir()):
            file.rename(path / _placed(file.name.replace("-", "/")))
        spooled.rmdir()


def _write(path: Path, pieces: Iterable[bytes]) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    with open(descriptor, "wb") as file:
        file.writelines(pieces)


def _write_sparse(path: Path, size: int, writes: list[tuple[int, bytes]]) -> None:
    """Create a sparse file of zeros with a few bytes in it."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        os.ftruncate(descriptor, size)
        for offset, content in writes:
            os.pwrite(descriptor, content, offset)
    finally:
        os.close(descriptor)


def _pad_slrus(path: Path, start: FirstCheckpoint, major: int) -> None:
    """Extend the SLRUs with zeros, because startup reads the pages of the next xid and multixact, which must exist."""
    for directory, page in start.slru_pages(major).items():
        name = path / segment_path(directory, page // 32, major)
        size = (page % 32 + 1) * block_map.BLOCK_SIZE
        descriptor = os.open(name, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            if os.fstat(descriptor).st_size < size:
                os.ftruncate(descriptor, size)
        finally:
            os.close(descriptor)


def _place_lazy_segments(path: Path, numbers: bytes, major: int) -> None:
    """Create the placeholders that the library replaces (cache/reading/old_segments.c).

    Links are faster to make than files.
    """
    if len(numbers) % 4:
        raise ProtocolViolation(f"{LAZY_XACT} in the basebackup has {len(numbers)} bytes, not a multiple of 4")
    original = ""
    for place, number in enumerate(np.frombuffer(numbers, "<u4").tolist()):
        kind, segment = divmod(number, LAZY_KIND_FACTOR)
        if kind >= len(SLRU_DIRECTORIES):
            raise ProtocolViolation(f"{LAZY_XACT} in the basebackup names the unknown SLRU {kind}")
        name = f"{path}/{segment_path(SLRU_DIRECTORIES[kind], segment, major)}"
        if place % _LINKS_MAX:
            os.link(original, name)
        else:
            os.close(os.open(original := name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0))


def _install_pages(path: Path, sizes: np.ndarray, pages: np.ndarray) -> None:
    sizes = sizes[np.isin(sizes["rel"], pages["rel"])]
    for fork, blocks in _by_fork(pages):
        spc, db, rel, number = fork
        matching = sizes[(sizes["rel"] == rel) & (sizes["db"] == db) & (sizes["fork"] == number) & (sizes["spc"] == spc)]
        if not len(matching):
            continue  # the block map refuses it with a message
        directory = "global" if spc == GLOBAL_TABLESPACE else f"{BASE_DIRECTORY}/{db}"
        _write_segments(path / directory / f"{rel}{_FORK_SUFFIX[number]}", int(matching["nblocks"][0]), blocks)


def _by_fork(pages: np.ndarray) -> Iterator[tuple[tuple[int, int, int, int], np.ndarray]]:
    if not len(pages):
        return
    keys = pages[["spc", "db", "rel", "fork"]]
    order = np.argsort(keys, order=("spc", "db", "rel", "fork"), kind="stable")
    ordered = keys[order]
    starts = np.flatnonzero(np.concatenate(([True], ordered[1:] != ordered[:-1])))
    for start, end in zip(starts, [*starts[1:], len(order)], strict=True):
        spc, db, rel, fork = (int(value) for value in ordered[start])
        yield (spc, db, rel, fork), pages[order[start:end]]


def _write_segments(path: Path, nblocks: int, blocks: np.ndarray) -> None:
    for segment in range(max(1, -(-nblocks // SEGMENT_BLOCKS))):
        name = path if segment == 0 else path.with_name(f"{path.name}.{segment}")
        descriptor = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.ftruncate(descriptor, min(nblocks - segment * SEGMENT_BLOCKS, SEGMENT_BLOCKS) * block_map.BLOCK_SIZE)
            here = blocks[blocks["block"] // SEGMENT_BLOCKS == segment]
            for block, page in zip(here["block"].tolist(), here["page"], strict=True):
                os.pwrite(descriptor, page.tobytes(), block % SEGMENT_BLOCKS * block_map.BLOCK_SIZE)
        finally:
            os.close(descriptor)


def _guard(path: Path) -> None:
    (path / "pg_wal").symlink_to(f"/proc/self/fd/{WAL_DESCRIPTOR}")
    (path / "base").symlink_to(f"/proc/self/fd/{BASE_DESCRIPTOR}")
    with contextlib.suppress(FileExistsError):
        os.close(os.open(path / NO_BASEBACKUP_FILE, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0))
