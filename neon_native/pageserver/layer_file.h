/*
 * Finds and reads the rows of a key in a layer file: see layers/format.py and layers/shared_file.py.
 */
#ifndef NEON_LAYER_FILE_H
#define NEON_LAYER_FILE_H

#include "cache.h"

typedef struct BlockTable
{
	uint64_t	count;
	const uint64_t *offset;
	const uint32_t *stored;
	const uint32_t *raw;
	const uint32_t *crc;
} BlockTable;

#define NO_DESCRIPTOR UINT64_MAX

/* An open file and its directory, which Python has checked and owns. */
typedef struct LayerFile
{
	uint64_t	number;			/* which no other file has had in this process */
	uint64_t	descriptor;		/* or NO_DESCRIPTOR, as for a file in the bucket: its blocks come from Python */
	uint64_t	slot;			/* the address of its layer's */
	BlockTable	data;
	BlockTable	index;
	const uint8_t *first_keys;	/* of each index block */
	const uint8_t *last_keys;
} LayerFile;

enum BlockKind
{
	DATA_BLOCK, INDEX_BLOCK, DIRECTORY	/* the last: the layer is not open */
};

typedef struct Block
{
	uint64_t	slot;
	uint32_t	kind;
	uint32_t	number;
	const uint8_t *stored;		/* of one that is given; it has the length that the directory says */
} Block;

/* The blocks that Python gives to a call, and those that the call asks for: they are in the bucket, or could not be read. */
typedef struct Supply
{
	const Block *given;			/* ordered by slot, kind and number */
	uint64_t	given_count;
	Block	   *lacking;
	uint64_t	lacking_room;
	uint64_t	lacking_count;
} Supply;

/* Stored bytes, as one read of a file gave them. */
typedef struct Window
{
	uint8_t    *data;
	size_t		capacity;
	uint64_t	file;
	uint64_t	offset;
	uint64_t	bytes;
} Window;

#define OPEN_LAYERS 4

/* What a thread read last of one file: the next key mostly needs it again. */
typedef struct FilePlace
{
	uint64_t	file;
	uint64_t	used;			/* by the reader's count */
	CacheEntry *held[2];		/* a data block and an index block */
	Window		ahead;
} FilePlace;

/* What one thread keeps between reads of files. */
typedef struct FileReader
{
	Cache	   *blocks;
	Supply	   *supply;			/* or NULL */
	uint32_t	neighbours;		/* how many of the keys that come next follow this one: their blocks are read with its own */
	bool		single_pass;	/* data blocks are read once and in order, so they stay out of the cache */
	Window		window;			/* for blocks that are read alone */
	uint64_t	uses;
	FilePlace	places[OPEN_LAYERS];
} FileReader;

extern void file_reader_lacks(FileReader *reader, uint64_t slot, enum BlockKind kind, uint32_t number);
extern Found layer_file_collect(FileReader *reader, const LayerFile *file, Key key, uint64_t floor, uint64_t ceiling,
								History *history);
extern bool layer_file_copy(FileReader *reader, const Row *row, uint8_t *out);
extern uint32_t layer_file_copy_stored(FileReader *reader, const Row *row, uint8_t *out);
extern void file_reader_end(FileReader *reader);

#endif
