/*
 * Mutated requests for pages, over a layer file with mutated blocks and a redo helper that answers garbage.  With a sound file,
 * each answer must be the page of its request.  What is not answered must come back as it was.
 *
 * pagestream_fuzz SEED ITERATIONS
 */
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "crc32c.h"
#include "pagestream.h"

#define PAGE 8192
#define REQUEST 47
#define ANSWER (REQUEST + PAGE)
#define BLOCKS 100				/* of the relation; the last one has a WAL record */
#define ROWS (BLOCKS + 2)		/* with that record, and the size */
#define INDEX_BYTES (ROWS * 37)
#define MOST 16					/* requests of one input: their answers fit into a socket */
#define LSN UINT64_C(0x0102030405060708)

static void
check(int good, const char *what)
{
	if (good)
		return;
	fprintf(stderr, "%s\n", what);
	abort();
}

extern size_t ZSTD_compress(void *out, size_t room, const void *data, size_t size, int level);

/* One layer with a data block for each row, and one index block. */
static struct
{
	uint64_t	offset[ROWS + 1];
	uint32_t	stored[ROWS + 1];
	uint32_t	raw[ROWS + 1];
	uint32_t	crc[ROWS + 1];
	uint8_t		keys[2][16];
	LayerFile	file;
} layer;

static struct
{
	uint64_t	hi[ROWS], lo[ROWS], lsn[ROWS];
	uint32_t	block[ROWS], offset[ROWS], length[ROWS];
	uint8_t		kind[ROWS];
} rows;

static void
write_block(uint32_t place, uint32_t number, const void *data, uint32_t size)
{
	uint8_t		stored[2 * PAGE];

	layer.offset[place] = place ? layer.offset[place - 1] + layer.stored[place - 1] : 0;
	layer.raw[place] = size;
	layer.stored[place] = (uint32_t) ZSTD_compress(stored, sizeof(stored), data, size, 1);
	layer.crc[place] = crc32c_finish(crc32c_extend(crc32c_finish(number), stored, layer.stored[place]));
	check(pwrite((int) layer.file.descriptor, stored, layer.stored[place], (off_t) layer.offset[place]) > 0, "cannot write a block");
}

/* A mutated index has a good checksum, as one that a faulty writer has made. */
static void
write_index(int mutations)
{
	uint8_t		index[INDEX_BYTES];

	memcpy(index, &rows, INDEX_BYTES);
	while (mutations-- > 0)
		index[rand() % INDEX_BYTES] ^= (uint8_t) (1 << rand() % 8);
	write_block(ROWS, 0, index, INDEX_BYTES);
	layer.file.number++;
}

static void
make_layer(int file)
{
	uint8_t		value[PAGE];

	crc32c_init();
	layer.file = (LayerFile) {.descriptor = (uint64_t) file,.data = {ROWS, layer.offset, layer.stored, layer.raw, layer.crc},
		.index = {1, layer.offset + ROWS, layer.stored + ROWS, layer.raw + ROWS, layer.crc + ROWS},
	.first_keys = layer.keys[0],.last_keys = layer.keys[1]};
	memset(layer.keys[1], 0xFF, 16);
	for (uint32_t row = 0; row < ROWS; row++)
	{
		rows.hi[row] = UINT64_C(1) << 40 | 2 << 8;
		rows.lo[row] = UINT64_C(3) << 40 | (row < BLOCKS ? row : row == BLOCKS ? BLOCKS - 1 : SIZE_BLOCK);
		rows.lsn[row] = 8 + row;
		rows.block[row] = row;
		rows.length[row] = row < BLOCKS ? PAGE : row == BLOCKS ? 16 : 4;
		rows.kind[row] = row == BLOCKS ? KIND_WAL : KIND_IMAGE;
		memset(value, row < BLOCKS ? (int) row + 1 : 0, PAGE);
		value[0] = row < BLOCKS ? value[0] : BLOCKS;
		write_block(row, row, value, rows.length[row]);
	}
}

/* A helper whose answer waits in its pipe already: random bytes, sometimes behind a header that fits one page. */
static void
add_helper(RedoPool *pool, int sink)
{
	static uint32_t answer[3 * PAGE / 4];
	RedoHeader	header = {0x314F4452, 1, 1, 16 + PAGE};
	int			ends[2];

	for (size_t i = 0; i < 16; i++)
		answer[i] = (uint32_t) rand() | 1;	/* never the status of a good page */
	if (rand() % 2)
		memcpy(answer, &header, sizeof(header));
	redo_pool_remove_all(pool);
	check(pipe2(ends, O_NONBLOCK) == 0 && write(ends[1], answer, (size_t) rand() % sizeof(answer)) >= 0, "no pipe");
	check(redo_pool_add(pool, 0, sink, ends[0]) == 0, "cannot add a helper");
	close(ends[0]);
	close(ends[1]);
}

static size_t
make_input(uint8_t *input)
{
	size_t		size = 0;
	int			requests = rand() % (MOST + 1);

	for (int i = 0; i < requests; i++)
	{
		uint8_t		request[REQUEST] = {'d', 0, 0, 0, REQUEST - 1, 2, 0, 0, 0, 0, 0, 0, 0, (uint8_t) i, 1, 2, 3, 4, 5, 6, 7, 8, 0, 0,
		0, 0, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 0, (uint8_t) (rand() % (BLOCKS + 2))};

		memcpy(input + size, request, REQUEST);
		size += REQUEST;
	}
	if (size > 0 && rand() % 2)
		for (int changes = rand() % 4; changes > 0; changes--)
			input[(size_t) rand() % size] = (uint8_t) (rand() % 3 ? rand() : 1 << rand() % 8);
	return size > 0 && rand() % 4 == 0 ? (size_t) rand() % size : size;
}

static Call
call_of(const Timeline *timeline, Block *lacking, size_t room)
{
	return (Call) {.snapshot = {&timeline->view, 1, 0, 0},.supply = {.lacking = lacking,.lacking_room = room}};
}

/* Histories go into a buffer of any size, one after another.  Of a file in the bucket, each block is given when it is asked for. */
static void
read_histories(const Timeline *timeline, bool sound)
{
	static uint8_t content[ROWS * 2 * PAGE];
	HistoryRead reads[ROWS];
	Block		lacking[ROWS],
				given[ROWS + 1];
	Call		call = call_of(timeline, lacking, 1 + (size_t) rand() % ROWS);
	bool		asked[ROWS + 1] = {0},
				is_new = true;
	uint64_t	descriptor = layer.file.descriptor;
	size_t		room = (size_t) rand() % (2 * ROWS * PAGE);
	uint8_t    *out = malloc(room + 1);

	check(pread((int) descriptor, content, sizeof(content), 0) > 0, "cannot read the file");
	layer.file.descriptor = rand() % 4 ? descriptor : NO_DESCRIPTOR;
	for (int i = 0; i < ROWS; i++)
		reads[i] = (HistoryRead) {.key_hi = rows.hi[i],.key_lo = rows.lo[i]};
	for (call.supply.given = given; is_new;)
	{
		timeline_read_histories(timeline, &call, reads, ROWS, LSN, out, room);
		is_new = false;
		for (const Block *block = lacking; block < lacking + call.supply.lacking_count; block++)
		{
			check(block->slot == layer.file.slot && block->number < (block->kind == INDEX_BLOCK ? 1 : ROWS), "no such block");
			is_new |= !asked[block->kind == INDEX_BLOCK ? ROWS : block->number];
			asked[block->kind == INDEX_BLOCK ? ROWS : block->number] = true;
		}
		call.supply.given_count = 0;
		for (uint32_t i = 0; i <= ROWS; i++)
			if (asked[i])
				given[call.supply.given_count++] = (Block) {layer.file.slot, i == ROWS, i % ROWS, content + layer.offset[i]};
	}
	for (int i = 0; i < ROWS; i++)
		if (reads[i].status == READ_DONE)
		{
			check(reads[i].offset + reads[i].bytes <= reads[i].rows_offset &&
				  reads[i].rows_offset + reads[i].rows * sizeof(HistoryRow) <= room, "a history outside of its place");
			check(!sound || reads[i].bytes == (reads[i].rows ? PAGE + 16 : rows.length[i]), "another history");
		}
	check(!sound || room < PAGE || reads[0].status == READ_DONE, "a history that fits is left");
	layer.file.descriptor = descriptor;
	free(out);
}

/* Compaction takes pages as they are stored. */
static void
read_stored(const Timeline *timeline, bool sound)
{
	for (int row = 0; row < BLOCKS - 1; row++)
	{
		uint8_t		page[PAGE];
		Read		read = {rows.hi[row], rows.lo[row], LSN, page, READ_LEFT};
		uint32_t	stored = 0;
		Call		call = call_of(timeline, NULL, 0);

		timeline_read(timeline, &call, &read, 1, false, &stored);
		check(stored <= PAGE && (!sound || stored == layer.stored[row]), "another stored length");
	}
}

int
main(int argc, char **argv)
{
	static uint8_t input[MOST * REQUEST],
				answers[MOST * ANSWER + 1],
				left[PAGESTREAM_INPUT_BYTES];
	char		name[] = "/tmp/pagestream-fuzz-XXXXXX";
	int			file = mkstemp(name);
	long		iterations = argc > 2 ? atol(argv[2]) : 1000;
	uint64_t	all = 0;
	int			sink = open("/dev/null", O_WRONLY);
	LayerSlot	slot = {.file = &layer.file};
	LayerEntry	entry = {0, 0, UINT64_MAX, UINT64_MAX, 8, 8, LSN, HAS_DELTA, 0, &slot};
	uint64_t	records = 0;
	View		view = {.cutoff_lsn = 1000,.entry_count = 1,.entries = &entry,.records = &records};
	Timeline	timeline = {0, &view, LSN, cache_new(200000), cache_new(100000), redo_pool_new(1000), 0, NULL};
	PagestreamStatistics statistics = {0};

	srand(argc > 1 ? (unsigned) atol(argv[1]) : 1);
	unlink(name);
	make_layer(file);
	layer.file.slot = (uintptr_t) &slot;
	for (long i = 0; i < iterations; i++)
	{
		size_t		size = make_input(input);
		uint64_t	served = 0;
		int64_t		rest;
		ssize_t		got;
		int			ends[2];
		bool		sound = rand() % 2;

		write_index(sound ? 0 : 1 + rand() % 200);
		timeline.number++;
		read_histories(&timeline, sound);
		read_stored(&timeline, sound);
		add_helper(timeline.redo, sink);
		check(socketpair(AF_UNIX, SOCK_STREAM, 0, ends) == 0, "no sockets");
		check(size == 0 || write(ends[0], input, size) == (ssize_t) size, "cannot send the input");
		shutdown(ends[0], SHUT_WR);
		rest = pagestream_serve(&timeline, ends[1], 3, 1000, 4, left, 0, &served, &statistics);
		close(ends[1]);
		for (got = 0;;)
		{
			ssize_t		more = read(ends[0], answers + got, sizeof(answers) - (size_t) got);

			if (more <= 0)
				break;
			got += more;
		}
		close(ends[0]);
		check(rest >= 0 && served * REQUEST + (uint64_t) rest == size, "requests are lost or doubled");
		check(memcmp(left, input + served * REQUEST, (size_t) rest) == 0, "what is left is not what was sent");
		check((uint64_t) got == served * ANSWER, "an answer is missing");
		for (uint64_t n = 0; n < served; n++)
		{
			const uint8_t *answer = answers + n * ANSWER,
					   *request = input + n * REQUEST;
			bool		exists;

			check(answer[5] == 102 && memcmp(answer + 6, request + 6, REQUEST - 6) == 0, "an answer to another request");
			exists = memcmp(request + 30, "\0\0\0\1\0\0\0\2\0\0\0\3\0\0\0\0", 16) == 0 && request[REQUEST - 1] < BLOCKS;
			check(!sound || !exists || request[REQUEST - 1] != BLOCKS - 1, "a page that the helper refused");
			check(!sound || (answer[REQUEST] == (exists ? request[REQUEST - 1] + 1 : 0) &&
							 memcmp(answer + REQUEST, answer + REQUEST + 1, PAGE - 1) == 0), "another page");
		}
		all += served;
	}
	cache_free(timeline.blocks);
	cache_free(timeline.values);
	redo_pool_free(timeline.redo);
	printf("%ld inputs\n", iterations);
	return all > 0 ? 0 : 1;
}
