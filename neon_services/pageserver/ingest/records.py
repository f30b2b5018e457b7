"""Carries out what WAL says about other things than pages: relations made and cut, SLRUs, maps, small files, the checkpoint.

Invariant: rows are put at the record's end LSN and the tip changes accordingly; nothing here waits. The sizes of the relations
that a record is about must be at hand: ``relations_needed`` names them.
"""

from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.tip import TipState
from neon_services.pageserver.keys import RelTag
from neon_services.pageserver.timeline.relations import forks_of
from neon_services.pageserver.timeline.slru import segments_before
from neon_services.protocols import interpreted_metadata as md
from neon_services.protocols.aux_files import encode_aux_file
from neon_services.protocols.page_keys import HEAP_BLOCKS_PER_VM_PAGE
from neon_services.protocols.slru_pages import (
    CLOG_XIDS_PER_PAGE,
    COMMIT_TS_XIDS_PER_PAGE,
    MULTIXACT_MEMBERS_PER_PAGE,
    SLRU_PAGES_PER_SEGMENT,
    multixact_offsets_per_page,
)
from neon_services.wal.meaning import (
    Checkpoint,
    CommitTsTruncate,
    CommitTsZeroPage,
    Meaning,
    NextOid,
    SettingsChange,
)

_TRUNCATE_HEAP, _TRUNCATE_VM, _TRUNCATE_FSM = 1, 2, 4
_FSM_SLOTS_PER_PAGE = 4069
_MASK32 = 0xFFFF_FFFF
_Truncation = md.ClogTruncate | CommitTsTruncate | md.MultiXactTruncate
_EndingBulk = Checkpoint | NextOid | SettingsChange | md.RunningXacts | _Truncation


def ends_bulk(meaning: Meaning | None) -> bool:
    """Whether the record uses or changes the state that the bulk work does, which must therefore catch up first."""
    return isinstance(meaning, _EndingBulk)


def relations_needed(meaning: Meaning | None) -> list[RelTag]:
    """Return the forks that a record creates, truncates or drops."""
    match meaning:
        case md.SmgrCreate():
            return [meaning.rel]
        case md.SmgrTruncate():
            return list(forks_of(meaning.spc, meaning.db, meaning.rel))
        case md.XactEnd():
            return [tag for relation in meaning.relations for tag in forks_of(*relation)]
    return []


def carry_out(tip: TipState, meaning: Meaning | None, lsn: Lsn) -> None:
    """Do what the record that ends at ``lsn`` says.

    The caller applies what record_columns.py parses, truncates and drops relations, and makes and drops databases.
    """
    match meaning:
        case md.CommitPrepared() | md.AbortPrepared():
            tip.drop_prepared(meaning.xid, lsn)
        case Checkpoint():
            tip.checkpoint.saw_checkpoint(
                meaning.checkpoint,
                shutdown=meaning.is_shutdown,
                end_lsn=lsn,
                oldest_prepared_xid=tip.oldest_prepared_xid(),
            )
            if meaning.is_shutdown:
                tip.open_transactions.restart(tip.rows, tip.checkpoint.next_xid, tip.oldest_prepared_xid(), lsn)
                if tip.checkpoint.oldest_commit_ts_xid:
                    _start_commit_ts(tip, lsn)
        case NextOid():
            tip.checkpoint.saw_next_oid(meaning.next_oid)
        case SettingsChange():
            _change_settings(tip, meaning, lsn)
        case md.RunningXacts():
            tip.checkpoint.saw_running_xacts(meaning.oldest_xid)
            tip.open_transactions.end_before(tip.rows, meaning.oldest_xid, lsn)
        case md.Prepare():
            tip.put_prepared(meaning.xid, meaning.data, lsn)
        case md.SmgrCreate():
            if tip.is_ours(meaning.rel.spc):
                tip.create_relation(meaning.rel, lsn)
        case md.ClogZeroPage():
            tip.zero_slru_page(keys.CLOG, meaning.segment * SLRU_PAGES_PER_SEGMENT + meaning.page, lsn)
        case md.ClogTruncate():
            tip.checkpoint.saw_oldest_xid(meaning.oldest_xid, meaning.oldest_xid_db)
            _truncate_slru(tip, keys.CLOG, meaning.page, tip.checkpoint.next_xid, CLOG_XIDS_PER_PAGE, lsn)
        case CommitTsZeroPage():
            tip.zero_slru_page(keys.COMMIT_TS, meaning.page, lsn)
        case CommitTsTruncate():
            tip.checkpoint.saw_oldest_commit_ts_xid(meaning.oldest_xid)
            _truncate_slru(tip, keys.COMMIT_TS, meaning.page, tip.checkpoint.next_xid, COMMIT_TS_XIDS_PER_PAGE, lsn)
        case md.MultiXactZeroPage():
            tip.zero_slru_page(meaning.kind, meaning.segment * SLRU_PAGES_PER_SEGMENT + meaning.page, lsn)
        case md.MultiXactTruncate():
            _truncate_multixacts(tip, meaning, lsn)
        case md.RelmapUpdate():
            if tip.is_ours(meaning.spc):
                tip.put_relation_map(meaning.spc, meaning.db, meaning.content, lsn)
        case md.ReploriginSet():
            tip.put_replication_origin(meaning.origin_id, Lsn(meaning.remote_lsn), lsn)
        case md.ReploriginDrop():
            tip.put_replication_origin(meaning.origin_id, INVALID_LSN, lsn)
        case md.LogicalMessagePut():
            value = encode_aux_file(meaning.path, meaning.content) if meaning.content else b""
            tip.rows.put_image(keys.aux_file(meaning.path), lsn, value)


def truncate(tip: TipState, cut: md.SmgrTruncate, lsn: Lsn) -> None:
    """Truncate the forks of a relation."""
    if cut.flags & _TRUNCATE_HEAP:
        tip.truncate_relation(RelTag(cut.spc, cut.db, cut.rel, keys.MAIN_FORK), cut.blocks, lsn)
    if cut.flags & _TRUNCATE_FSM:
        _truncate_fsm(tip, RelTag(cut.spc, cut.db, cut.rel, keys.FSM_FORK), cut.blocks, lsn)
    if cut.flags & _TRUNCATE_VM:
        # the bits of the last page that stays are cleared by the record itself, as an implied reference
        pages = -(-cut.blocks // HEAP_BLOCKS_PER_VM_PAGE)
        tip.truncate_relation(RelTag(cut.spc, cut.db, cut.rel, keys.VM_FORK), pages, lsn)


def _truncate_fsm(tip: TipState, tag: RelTag, heap_blocks: int, lsn: Lsn) -> None:
    leaf, slot = divmod(heap_blocks, _FSM_SLOTS_PER_PAGE)
    pages, level_pages = 0, leaf
    for _ in range(3):
        pages += level_pages + 1
        level_pages //= _FSM_SLOTS_PER_PAGE
    pages -= 1
    size = tip.size_of(tag)
    if size is None or size <= pages:
        return
    if slot:
        # the free space map is only a hint: an empty page is right for whatever is left on the last one
        tip.rows.put_zero_page(keys.relation_block(tag, pages), lsn)
        pages += 1
    tip.truncate_relation(tag, pages, lsn)


def _truncate_slru(tip: TipState, kind: int, page: int, next_id: int, ids_per_page: int, lsn: Lsn) -> None:
    """Drop what an SLRU says of transactions or multixacts before a page."""
    # never remove the page in use, which a wrapped-around comparison could hit
    current = (next_id & _MASK32) // ids_per_page // SLRU_PAGES_PER_SEGMENT
    doomed = segments_before(tip.slru_segments(kind), page, ids_per_page) - {current}
    tip.drop_slru_segments(kind, doomed, lsn)


def _change_settings(tip: TipState, change: SettingsChange, lsn: Lsn) -> None:
    if change.parameters:
        tip.rows.put_image(keys.SERVER_PARAMETERS, lsn, change.parameters)
    if change.wal_level is not None:
        tip.checkpoint.saw_wal_level(change.wal_level)
    if change.logical_decoding is not None:
        tip.checkpoint.saw_logical_decoding(on=change.logical_decoding)
    tracked = tip.checkpoint.oldest_commit_ts_xid != 0
    if change.track_commit_timestamp is None or change.track_commit_timestamp == tracked:
        return
    tip.checkpoint.track_commit_ts(on=not tracked)
    if tracked:
        tip.drop_slru_segments(keys.COMMIT_TS, tip.slru_segments(keys.COMMIT_TS), lsn)
    else:
        _start_commit_ts(tip, lsn)


def _start_commit_ts(tip: TipState, lsn: Lsn) -> None:
    """Create the commit timestamp page of the next transaction, as a starting server does without a WAL record."""
    tip.ensure_slru_page(keys.COMMIT_TS, (tip.checkpoint.next_xid & _MASK32) // COMMIT_TS_XIDS_PER_PAGE, lsn)


def _truncate_multixacts(tip: TipState, truncate: md.MultiXactTruncate, lsn: Lsn) -> None:
    tip.checkpoint.saw_multixact_truncate(truncate.end_offset, truncate.oldest_db)
    per_segment = MULTIXACT_MEMBERS_PER_PAGE * SLRU_PAGES_PER_SEGMENT
    first, end = truncate.start_member // per_segment, truncate.end_member // per_segment
    segments = tip.slru_segments(keys.MULTIXACT_MEMBERS)
    doomed = {one for one in segments if (first <= one < end if first <= end else not end <= one < first)}
    tip.drop_slru_segments(keys.MULTIXACT_MEMBERS, doomed, lsn)
    per_page = multixact_offsets_per_page(tip.pg_major)
    # Postgres keeps the page of the multixact before the oldest one, which may not exist yet
    page = ((truncate.end_offset - 1 & _MASK32) or _MASK32) // per_page
    _truncate_slru(tip, keys.MULTIXACT_OFFSETS, page, tip.checkpoint.next_multi, per_page, lsn)
