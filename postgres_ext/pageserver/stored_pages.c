/*
 * Answers requests for pages without a step of Python.
 *
 * A connection is served by a thread of its own until a request comes that needs more than reading one block of a layer file:
 * that one, and what follows it, goes back to Python unanswered.  So the thread may wait for disk and client.
 *
 * Invariants: all pages are of one LSN, whose history does not change, so a place that was right once stays right.  A file that
 * somebody reads stays open, whatever is forgotten meanwhile.  Nothing of a block that fails its checksum is sent.  However many
 * LSNs are read at, all together take bounded memory and no more than an eighth of the process's descriptors.
 */
#include "stored_pages.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <unistd.h>

#include "blocks.h"
#include "network_order.h"

#define PAGE_BYTES 8192
#define BUCKETS 4096
#define MOST_PLACES (8 << 20)	/* of the process: 192 MiB */
#define FILES_SHARE 8

/* CopyData with a GetPage request of pagestream_v3, and with its answer */
#define FRAME_HEAD 5
#define GET_PAGE 2
#define PAGE_ANSWER 102
#define ECHO 41					/* what the answer repeats: everything behind the tag */
#define REQUEST (FRAME_HEAD + 1 + ECHO)
#define ANSWER (REQUEST + PAGE_BYTES)
#define AT_LSN (FRAME_HEAD + 9)
#define AT_SINCE (AT_LSN + 8)
#define AT_RELATION (AT_SINCE + 8)
#define AT_FORK (AT_RELATION + 12)
#define AT_BLOCK (AT_FORK + 1)

#define MOST_REQUESTS 32		/* answered at a time */
#define AROUND_BYTES (64 * 1024)
#define INPUT_BYTES (16 * 1024)
#define READ_BYTES (MOST_REQUESTS * PAGE_BYTES)

typedef struct File
{
	int			descriptor;
	uint32_t	runs;			/* that refer to it */
	uint64_t	number;
} File;

typedef struct Run
{
	struct Run *next;			/* of the same bucket */
	RunKey		key;
	File	   *file;
	uint32_t	users;			/* those who read, and one for being in the table */
	uint32_t	count;			/* of the places: a relation may end before the run does */
	PagePlace	places[];
} Run;

struct StoredPages
{
	pthread_mutex_t lock;
	uint64_t	lsn;
	Run		   *buckets[BUCKETS];
};

typedef struct Found
{
	Run		   *run;
	const PagePlace *place;
	bool		cold;			/* it was not in the page cache */
} Found;

static uint32_t all_places,
			all_files;

StoredPages *
stored_pages_new(uint64_t lsn)
{
	StoredPages *pages = calloc(1, sizeof(StoredPages));

	if (pages != NULL)
	{
		pages->lsn = lsn;
		pthread_mutex_init(&pages->lock, NULL);
	}
	return pages;
}

static void
release(Run *run)
{
	if (__atomic_sub_fetch(&run->users, 1, __ATOMIC_ACQ_REL) != 0)
		return;
	if (__atomic_sub_fetch(&run->file->runs, 1, __ATOMIC_ACQ_REL) == 0)
	{
		close(run->file->descriptor);
		free(run->file);
		__atomic_sub_fetch(&all_files, 1, __ATOMIC_RELAXED);
	}
	__atomic_sub_fetch(&all_places, run->count, __ATOMIC_RELAXED);
	free(run);
}

static Run **
bucket_of(StoredPages *pages, const RunKey *key)
{
	uint64_t	hash = (uint64_t) key->rel << 32 ^ (uint64_t) key->db << 20 ^ (uint64_t) key->fork << 60 ^ key->spc ^ key->run;

	return &pages->buckets[hash * UINT64_C(0x9E3779B97F4A7C15) >> 52];
}

/* From here on nothing is known. */
void
stored_pages_forget(StoredPages *pages)
{
	pthread_mutex_lock(&pages->lock);
	for (int i = 0; i < BUCKETS; i++)
		while (pages->buckets[i] != NULL)
		{
			Run		   *run = pages->buckets[i];

			pages->buckets[i] = run->next;
			release(run);
		}
	pthread_mutex_unlock(&pages->lock);
}

/* Nobody may be served from these any more. */
void
stored_pages_free(StoredPages *pages)
{
	stored_pages_forget(pages);
	pthread_mutex_destroy(&pages->lock);
	free(pages);
}

/* The file of this number, if a run refers to it: one descriptor is enough. */
static File *
known_file(const StoredPages *pages, uint64_t number)
{
	for (int i = 0; i < BUCKETS; i++)
		for (const Run *run = pages->buckets[i]; run != NULL; run = run->next)
			if (run->file->number == number)
				return run->file;
	return NULL;
}

/* A file with a descriptor of its own, or NULL with errno. */
static File *
open_file(uint64_t number, int descriptor)
{
	struct rlimit limit;
	File	   *file;

	if (getrlimit(RLIMIT_NOFILE, &limit) == 0 &&
		__atomic_load_n(&all_files, __ATOMIC_RELAXED) >= limit.rlim_cur / FILES_SHARE)
	{
		errno = EMFILE;
		return NULL;
	}
	file = calloc(1, sizeof(File));
	if (file == NULL)
		return NULL;
	file->number = number;
	file->descriptor = fcntl(descriptor, F_DUPFD_CLOEXEC, 0);
	if (file->descriptor < 0)
	{
		free(file);
		return NULL;
	}
	__atomic_add_fetch(&all_files, 1, __ATOMIC_RELAXED);
	return file;
}

/* The places of a run's first pages in a file, whose descriptor stays the caller's.  0, or an errno. */
int
stored_pages_add(StoredPages *pages, const RunKey *key, uint64_t file_number, int file, const PagePlace *places,
				 uint32_t count)
{
	size_t		bytes = count * sizeof(PagePlace);
	Run		   *run = __atomic_load_n(&all_places, __ATOMIC_RELAXED) < MOST_PLACES ? malloc(sizeof(Run) + bytes) : NULL;
	Run		  **bucket = bucket_of(pages, key);
	int			error = 0;

	if (run == NULL)
		return ENOMEM;
	run->key = *key;
	run->users = 1;
	run->count = count;
	memcpy(run->places, places, bytes);
	pthread_mutex_lock(&pages->lock);
	run->file = known_file(pages, file_number);
	if (run->file == NULL)
		run->file = open_file(file_number, file);
	if (run->file == NULL)
		error = errno;
	else
	{
		__atomic_add_fetch(&run->file->runs, 1, __ATOMIC_RELAXED);
		__atomic_add_fetch(&all_places, count, __ATOMIC_RELAXED);
		run->next = *bucket;
		*bucket = run;
	}
	pthread_mutex_unlock(&pages->lock);
	if (error != 0)
		free(run);
	return error;
}

/* Where the page of a request is stored; false when that is not known, or it is another request.  The run must be released. */
static bool
find(StoredPages *pages, const uint8_t *request, Found *found)
{
	uint32_t	block = network_u32(request + AT_BLOCK);
	RunKey		key = {network_u32(request + AT_RELATION), network_u32(request + AT_RELATION + 4), network_u32(request + AT_RELATION + 8),
	request[AT_FORK], block / RUN_BLOCKS};

	if (request[0] != 'd' || network_u32(request + 1) != REQUEST - 1 || request[FRAME_HEAD] != GET_PAGE ||
		network_u64(request + AT_LSN) != pages->lsn || network_u64(request + AT_SINCE) > pages->lsn)
		return false;
	found->run = NULL;
	found->cold = false;
	pthread_mutex_lock(&pages->lock);
	for (Run *run = *bucket_of(pages, &key); run != NULL && found->run == NULL; run = run->next)
		if (memcmp(&run->key, &key, sizeof(key)) == 0 && block % RUN_BLOCKS < run->count &&
			run->places[block % RUN_BLOCKS].stored != 0)
		{
			found->run = run;
			found->place = &run->places[block % RUN_BLOCKS];
			__atomic_add_fetch(&run->users, 1, __ATOMIC_RELAXED);
		}
	pthread_mutex_unlock(&pages->lock);
	return found->run != NULL;
}

/* How many of these pages lie behind one another in one file, and how many bytes that are. */
static uint32_t
neighbours(const Found *found, uint32_t count, size_t *bytes)
{
	uint32_t	n = 1;

	*bytes = found->place->stored;
	while (n < count && found[n].run->file == found->run->file && found[n].place->offset == found->place->offset + *bytes &&
		   *bytes + found[n].place->stored <= READ_BYTES)
		*bytes += found[n++].place->stored;
	return n;
}

/* Read so many bytes from the place of a page on, and note whether they had to come from the disk. */
static bool
read_part(Found *found, uint8_t *buffer, size_t bytes)
{
	struct iovec part = {.iov_base = buffer,.iov_len = bytes};
	int			file = found->run->file->descriptor;
	off_t		offset = (off_t) found->place->offset;

	found->cold = preadv2(file, &part, 1, offset, RWF_NOWAIT) != (ssize_t) bytes;
	return !found->cold || pread(file, buffer, bytes, offset) == (ssize_t) bytes;
}

/*
 * Have the system read what lies around a page that came from the disk, while the client works with the page: who reads at
 * random comes near it again, and what is around it costs a disk little more than the page alone.
 */
static void
read_around(const Found *found)
{
	off_t		offset = (off_t) found->place->offset;

	(void) posix_fadvise(found->run->file->descriptor, offset - offset % AROUND_BYTES, AROUND_BYTES, POSIX_FADV_WILLNEED);
}

/* Write the answers to these requests; how many could be had. */
static uint32_t
answer(Found *found, uint32_t count, const uint8_t *requests, uint8_t *stored, uint8_t *answers)
{
	struct neon_value values[MOST_REQUESTS];
	uint32_t	done = 0;

	while (done < count)
	{
		size_t		bytes;
		uint32_t	n = neighbours(found + done, count - done, &bytes);
		uint8_t    *at = stored;
		size_t		good;

		if (bytes > READ_BYTES || !read_part(&found[done], stored, bytes))
			break;
		for (uint32_t i = 0; i < n; i++)
		{
			const PagePlace *place = found[done + i].place;
			uint8_t    *out = answers + (size_t) (done + i) * ANSWER;

			out[0] = 'd';
			network_put_u32(out + 1, ANSWER - 1);
			out[FRAME_HEAD] = PAGE_ANSWER;
			memcpy(out + FRAME_HEAD + 1, requests + (size_t) (done + i) * REQUEST + FRAME_HEAD + 1, ECHO);
			values[i] = (struct neon_value)
			{
				.block = (uintptr_t) at,.out = (uintptr_t) (out + REQUEST),.number = place->number,.stored = place->stored,
				.raw = PAGE_BYTES,.crc = place->crc,.offset = 0,.length = PAGE_BYTES
			};
			at += place->stored;
		}
		good = neon_copy_values(values, n);
		done += (uint32_t) good;
		if (good < n)
			break;
	}
	return done;
}

/* Wait until the socket is ready; false when it is not in time. */
static bool
wait_for(int socket, short events, int timeout_ms)
{
	struct pollfd waiting = {.fd = socket,.events = events};
	int			ready;

	do
		ready = poll(&waiting, 1, timeout_ms);
	while (ready < 0 && errno == EINTR);
	return ready > 0;
}

static bool
send_all(int socket, const uint8_t *data, size_t bytes)
{
	while (bytes > 0)
	{
		ssize_t		sent = send(socket, data, bytes, MSG_NOSIGNAL | MSG_DONTWAIT);

		if (sent > 0)
		{
			data += sent;
			bytes -= (size_t) sent;
		}
		else if (errno == EAGAIN)
			wait_for(socket, POLLOUT, -1);
		else if (errno != EINTR)
			return false;
	}
	return true;
}

/* Whether these bytes can be a request of which not all is here. */
static bool
is_part_of_request(const uint8_t *bytes, size_t count)
{
	return count == 0 || (count < REQUEST && bytes[0] == 'd' && (count < FRAME_HEAD || network_u32(bytes + 1) == REQUEST - 1));
}

/* Answer the whole requests at the beginning of the input, as far as they are known; the bytes that they took, or -1 at the end. */
static ssize_t
take(StoredPages *pages, int socket, const uint8_t *input, size_t filled, uint8_t *stored, uint8_t *answers)
{
	Found		found[MOST_REQUESTS];
	uint32_t	count = 0,
				done;
	bool		sent;

	while (count < MOST_REQUESTS && filled >= (count + 1) * (size_t) REQUEST &&
		   find(pages, input + count * (size_t) REQUEST, &found[count]))
		count++;
	done = answer(found, count, input, stored, answers);
	sent = send_all(socket, answers, done * (size_t) ANSWER);
	for (uint32_t i = 0; i < count; i++)
	{
		if (i < done && found[i].cold)
			read_around(&found[i]);
		release(found[i].run);
	}
	return sent ? (ssize_t) (done * (size_t) REQUEST) : -1;
}

/*
 * Answer the requests that come through the socket, until one is not for here, none comes for idle_ms, or the connection ends.
 * What was received and not answered is put into "left"; how many bytes that are.  -1 with errno when there is no memory, or
 * the connection is broken.  "served" counts pages.
 */
int64_t
stored_pages_serve(StoredPages *pages, int socket, int idle_ms, uint8_t *left, size_t room, uint64_t *served)
{
	uint8_t    *memory = malloc(INPUT_BYTES + READ_BYTES + MOST_REQUESTS * (size_t) ANSWER);
	uint8_t    *stored = memory + INPUT_BYTES,
			   *answers = stored + READ_BYTES;
	size_t		filled = 0;
	int64_t		result = -1;

	if (memory == NULL || room < INPUT_BYTES)
	{
		free(memory);
		errno = ENOMEM;
		return -1;
	}
	for (;;)
	{
		ssize_t		got = recv(socket, memory + filled, INPUT_BYTES - filled, MSG_DONTWAIT);
		ssize_t		taken;

		if (got < 0 && (errno == EINTR || (errno == EAGAIN && wait_for(socket, POLLIN, idle_ms))))
			continue;
		if (got <= 0)
			break;				/* Python will find out why */
		filled += (size_t) got;
		do
		{
			taken = take(pages, socket, memory, filled, stored, answers);
			if (taken < 0)
				goto end;
			*served += (uint64_t) taken / REQUEST;
			filled -= (size_t) taken;
			memmove(memory, memory + taken, filled);
		} while (taken > 0);
		if (!is_part_of_request(memory, filled))
			break;
	}
	memcpy(left, memory, filled);
	result = (int64_t) filled;
end:
	free(memory);
	return result;
}
