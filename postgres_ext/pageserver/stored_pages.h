/*
 * Pages as a layer file stores them, and answering requests for them: see neon_services/pageserver/timeline/stored_pages.py.
 */
#ifndef NEON_STORED_PAGES_H
#define NEON_STORED_PAGES_H

#include <stddef.h>
#include <stdint.h>

#define RUN_BLOCKS 16384			/* neighbouring blocks of a relation whose places are looked up together */

typedef struct StoredPages StoredPages;

/* The block of a layer file that holds one page and nothing else. */
typedef struct PagePlace
{
	uint64_t	offset;
	uint32_t	number;			/* of the block */
	uint32_t	stored;			/* its bytes in the file; 0: this page is not known */
	uint32_t	crc;
	uint32_t	pad;
} PagePlace;

typedef struct RunKey
{
	uint32_t	spc;
	uint32_t	db;
	uint32_t	rel;
	uint32_t	fork;
	uint32_t	run;			/* number of the first block / RUN_BLOCKS */
} RunKey;

extern StoredPages *stored_pages_new(uint64_t lsn);
extern void stored_pages_free(StoredPages *pages);
extern int	stored_pages_add(StoredPages *pages, const RunKey *key, uint64_t file_number, int file, const PagePlace *places,
							uint32_t count);
extern void stored_pages_forget(StoredPages *pages);
extern int64_t stored_pages_serve(StoredPages *pages, int socket, int idle_ms, uint8_t *left, size_t room, uint64_t *served);

#endif
