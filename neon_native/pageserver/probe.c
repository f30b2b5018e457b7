#include "probe.h"

#include "blocks.h"

#define NEWEST_VALUES 64		/* of a longer history, a digest covers the values of exponentially fewer rows */

static uint64_t
mix(uint64_t digest, uint64_t word)
{
	digest = (digest ^ word) * UINT64_C(0x9E3779B97F4A7C15);
	return digest ^ digest >> 32;
}

static bool
mix_value(Reader *reader, const Row *row, uint64_t *digest)
{
	uint8_t    *value = malloc((size_t) row->length + 1);
	bool		copied = value != NULL && reader_copy_row(reader, row, value);

	if (copied)
		*digest = mix(*digest, block_checksum(0, value, row->length));
	free(value);
	return copied;
}

/* Whether redo would have a page to begin with. */
static bool
gives_value(const History *history)
{
	uint32_t	count = history->count;

	count -= count > 0 && history->rows[count - 1].kind == KIND_TOMBSTONE;
	return count > 0 && history->rows[count - 1].kind != KIND_WAL;
}

static void
summarize(Reader *reader, Probe *probe)
{
	const History *history = &reader->history;
	uint64_t	digest = 0,
				number = 0;
	bool		copied = true;

	for (uint32_t i = 0; i < history->count; i++)
	{
		const Row  *row = &history->rows[i];

		if (row->kind == KIND_IMAGE && i + 1 < history->count && row[1].lsn == row->lsn && is_record(row[1].kind))
			continue;
		digest = mix(mix(digest, row->lsn), history->extent == LAYERS_ONLY ? row->place : (uint64_t) row->length << 8 | row->kind);
		if (probe->with_bytes && (number < NEWEST_VALUES || (number & (number - 1)) == 0))
			copied &= mix_value(reader, row, &digest);
		number++;
	}
	probe->rows = history->count;
	probe->digest = digest;
	probe->shortcuts = history->count - number;
	probe->status = !copied ? READ_LEFT : gives_value(history) ? READ_DONE : READ_MISSING;
}

/* Carry out the probes whose status is READ_LEFT.  As with a read, one keeps that status if the call lacks something. */
void
timeline_probe(const Timeline *timeline, Call *call, Probe *probes, size_t count, uint64_t extent, uint64_t floor)
{
	Reader		reader;

	INVARIANT(extent <= LAYERS_ONLY);
	reader_begin(&reader, timeline, call, false);
	reader.history.whole = true;
	reader.history.extent = (enum Extent) extent;
	epoch_enter(&reader.epoch);
	for (Probe *probe = probes; probe < probes + count; probe++)
	{
		Key			key = make_key(probe->key_hi, probe->key_lo);

		INVARIANT(extent != LAYERS_ONLY || !probe->with_bytes);
		if (probe->status == READ_LEFT &&
			snapshot_search(reader.snapshot, &reader.files, key, probe->inherited, floor, probe->lsn, &reader.history) != FOUND_FAILURE)
			summarize(&reader, probe);
	}
	epoch_leave(&reader.epoch);
	reader_end(&reader);
}
