/*
 * Pages out of uncompressed full-page images, byte for byte as apply_image() in redo/pages.c gives them.
 * A compressed or malformed image is left to the redo helper, which has the server's decompressors and a sandbox.
 */
#include "postgres.h"

#include "access/xlogrecord.h"
#include "storage/bufpage.h"

#include "record.h"

static bool
is_plain(const BlockImage *image)
{
	if (BKPIMAGE_COMPRESSED(image->info))
		return false;
	if (image->info & BKPIMAGE_HAS_HOLE)
		return image->length < BLCKSZ && image->hole_offset > 0 && image->hole_offset <= image->length;
	return image->length == BLCKSZ && image->hole_offset == 0;
}

static bool
restore(const uint8_t *raw, uint32_t len, const RefRow *ref, uint8_t *page)
{
	ParsedRecord parsed;
	const BlockImage *image = NULL;

	if (parse_record(raw, len, &parsed) != NULL)
		return false;
	for (uint32_t i = 0; i < parsed.nrefs; i++)
		if (parsed.refs[i].block_id == ref->block_id && parsed.refs[i].flags & REF_FPI)
			image = &parsed.images[i];
	if (image == NULL || !is_plain(image))
		return false;
	raw += parsed.headers_len + image->offset;
	memcpy(page, raw, image->hole_offset);
	memset(page + image->hole_offset, 0, BLCKSZ - image->length);
	memcpy(page + image->hole_offset + BLCKSZ - image->length, raw + image->hole_offset, image->length - image->hole_offset);
	if (!PageIsNew((Page) page))
		PageSetLSN((Page) page, ref->end_lsn);
	return true;
}

/* For some refs of a decoded batch.  "pages" is aligned and has room for one page each; "restored" says which are filled. */
void
waldec_restore_pages(const uint8_t *blob, const RecRow *records, const RefRow *refs, size_t count, uint8_t *pages, bool *restored)
{
	for (size_t i = 0; i < count; i++)
	{
		const RecRow *record = &records[refs[i].rec];

		restored[i] = restore(blob + record->blob_off + sizeof(uint64_t), record->tot_len, &refs[i], pages + i * BLCKSZ);
	}
}
