/*
 * Inside one WAL record: its header, its block references, and the visibility
 * map pages that its redo changes without referencing them.
 */
#ifndef NEON_WALDEC_RECORD_H
#define NEON_WALDEC_RECORD_H

#include <stdbool.h>

#include "waldec.h"

/* visibilitymap.c keeps these to itself */
#define MAP_BYTES (BLCKSZ - MAXALIGN(SizeOfPageHeaderData))
#define HEAP_BLOCKS_PER_MAP_PAGE (MAP_BYTES * 4)

/* at most every block id, plus the map pages of an update's two heap blocks */
#define MAX_REFS_PER_RECORD (33 + 2)

typedef struct BlockImage
{
	uint32_t	offset;			/* from the end of the record's headers */
	uint16_t	length;
	uint16_t	hole_offset;
	uint8_t		info;			/* BKPIMAGE_* */
} BlockImage;

typedef struct BlockData
{
	uint32_t	offset;			/* from the end of the record's headers */
	uint16_t	length;
} BlockData;

typedef struct ParsedRecord
{
	uint32_t	headers_len;
	uint32_t	main_off;
	uint32_t	main_len;
	uint32_t	toplevel_xid;
	uint32_t	nrefs;
	RefRow		refs[MAX_REFS_PER_RECORD];	/* end_lsn, rec and rmid are left to the caller */
	BlockImage	images[MAX_REFS_PER_RECORD];	/* of the refs that have REF_IMAGE */
	BlockData	data[MAX_REFS_PER_RECORD];	/* of the refs that are not implied */
} ParsedRecord;

/* NULL, or what is wrong with the record. */
extern const char *parse_record(const uint8_t *raw, uint32_t len, ParsedRecord *parsed);

#endif
