/*
 * The part of a long record that nobody reads.  See unread.h.
 */
#include "../majors.h"

#include "access/rmgr.h"
#include "access/xact.h"
#include "access/xlogrecord.h"
#include "replication/message.h"
#include "storage/standbydefs.h"

#include "unread.h"

/* The beginning of a record, as far as it has arrived. */
typedef struct Beginning
{
	const uint8_t *raw;
	uint32_t	have;
} Beginning;

static bool
read_u32(const Beginning *record, uint64_t at, uint32_t *value)
{
	if (at + sizeof(*value) > record->have)
		return false;
	memcpy(value, record->raw + at, sizeof(*value));
	return true;
}

/* Where the main data begins, if the record has nothing else; 0 if not, or if it is not known yet. */
static uint32_t
find_main_data(const Beginning *record, uint32_t total)
{
	uint32_t	at = SizeOfXLogRecord;
	uint32_t	main_len;

	if (at < record->have && record->raw[at] == XLR_BLOCK_ID_ORIGIN)
		at += 1 + sizeof(RepOriginId);
	if (at < record->have && record->raw[at] == XLR_BLOCK_ID_TOPLEVEL_XID)
		at += 1 + sizeof(TransactionId);
	if (at >= record->have || record->raw[at] != XLR_BLOCK_ID_DATA_LONG || !read_u32(record, at + 1, &main_len))
		return 0;
	at += 1 + sizeof(main_len);
	return (uint64_t) at + main_len == total ? at : 0;
}

/* Behind a list of a commit, which begins with the number of its elements; 0 when that is not known yet. */
static uint64_t
skip_list(const Beginning *record, uint64_t at, size_t element)
{
	uint32_t	count;

	return at != 0 && read_u32(record, at, &count) ? at + sizeof(count) + (uint64_t) count * element : 0;
}

/* Where the list of invalidations of a commit begins; 0 if it has none, or if it is not known yet. */
static uint64_t
find_invalidations(const Beginning *record, uint32_t main_off)
{
	uint64_t	at = main_off + MinSizeOfXactCommit;
	uint32_t	xinfo;

	if (!read_u32(record, at, &xinfo) || !(xinfo & XACT_XINFO_HAS_INVALS))
		return 0;
	at += sizeof(xinfo);
	if (xinfo & XACT_XINFO_HAS_DBINFO)
		at += sizeof(xl_xact_dbinfo);
	if (xinfo & XACT_XINFO_HAS_SUBXACTS)
		at = skip_list(record, at, sizeof(TransactionId));
	if (xinfo & XACT_XINFO_HAS_RELFILELOCATORS)
		at = skip_list(record, at, sizeof(NeonLocator));
	if (xinfo & XACT_XINFO_HAS_DROPPED_STATS)
		at = skip_list(record, at, sizeof(xl_xact_stats_item));
	return at;
}

static bool
is_commit_with_details(const XLogRecord *header)
{
	uint8_t		operation = header->xl_info & XLOG_XACT_OPMASK;

	return header->xl_rmid == RM_XACT_ID && (header->xl_info & XLOG_XACT_HAS_INFO) &&
		(operation == XLOG_XACT_COMMIT || operation == XLOG_XACT_COMMIT_PREPARED);
}

static bool
find_in_commit(const Beginning *record, uint32_t total, UnreadPart *part)
{
	uint64_t	start = find_invalidations(record, part->main_off);
	uint64_t	end = skip_list(record, start, sizeof(SharedInvalidationMessage));

	/* a short list may be here already, with what follows it */
	if (end == 0 || end > total || end - start < LONG_RECORD)
		return false;
	part->counts_off = (uint32_t) start;
	part->start = (uint32_t) start + sizeof(int);
	part->end = (uint32_t) end;
	return true;
}

/*
 * Records of which only a fixed part at the beginning of the main data is read:
 * how long it is, and from where on it says how long the rest is.  0 for others.
 */
static uint32_t
fixed_part(const Beginning *record, const XLogRecord *header, uint32_t main_off, uint32_t *counts_off)
{
	uint32_t	database;

	if (header->xl_rmid == RM_LOGICALMSG_ID)
	{
		/* only our own library writes messages of no database: they are small files, and are read */
		if (!read_u32(record, main_off + offsetof(xl_logical_message, dbId), &database) || database == InvalidOid)
			return 0;
		*counts_off = offsetof(xl_logical_message, prefix_size);
		return SizeOfLogicalMessage;
	}
	if (header->xl_rmid == RM_XACT_ID && (header->xl_info & XLOG_XACT_OPMASK) == XLOG_XACT_INVALIDATIONS)
	{
		*counts_off = offsetof(xl_xact_invals, nmsgs);
		return MinSizeOfXactInvals;
	}
	if (header->xl_rmid == RM_STANDBY_ID && (header->xl_info & ~XLR_INFO_MASK) == XLOG_INVALIDATIONS)
	{
		*counts_off = offsetof(xl_invalidations, nmsgs);
		return MinSizeOfInvalidations;
	}
	return 0;
}

/*
 * Look for the part when the first "have" of "total" bytes have arrived: to be
 * asked again with more of them as long as the answer is no.  Bytes behind the
 * part's start may be among them; none behind its end when they come in pieces
 * shorter than LONG_RECORD.
 */
bool
find_unread_part(const uint8_t *raw, uint32_t have, uint32_t total, UnreadPart *part)
{
	Beginning	record = {raw, have};
	XLogRecord	header;
	uint32_t	fixed;

	if (total < LONG_RECORD || have < SizeOfXLogRecord)
		return false;
	part->main_off = find_main_data(&record, total);
	if (part->main_off == 0)
		return false;
	memcpy(&header, raw, SizeOfXLogRecord);
	if (is_commit_with_details(&header))
		return find_in_commit(&record, total, part);
	fixed = fixed_part(&record, &header, part->main_off, &part->counts_off);
	if (fixed == 0 || have < part->main_off + fixed)
		return false;
	part->counts_off += part->main_off;
	part->start = part->main_off + fixed;
	part->end = total;
	return true;
}

/* Make a record of the "kept" bytes without the part. */
void
close_gap(uint8_t *raw, uint32_t kept, const UnreadPart *part)
{
	uint32_t	main_len = kept - part->main_off;

	memcpy(raw + offsetof(XLogRecord, xl_tot_len), &kept, sizeof(kept));
	memcpy(raw + part->main_off - sizeof(main_len), &main_len, sizeof(main_len));
	memset(raw + part->counts_off, 0, part->start - part->counts_off);
}
