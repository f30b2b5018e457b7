/*
 * Invariants: one thread at a time talks to a helper.  A tenant's WAL can take a helper over, so nothing that it writes decides
 * where or how much is stored, and no wait for it is unbounded.  A helper that has failed once is not used again.
 */
#include "redo_pool.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <string.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#include "history.h"

#define FRAME_MAGIC UINT32_C(0x314F4452)
#define OPERATION_REDO 1
#define BIT(number) (UINT64_C(1) << (number))

struct RedoPool
{
	pthread_mutex_t lock;
	pthread_cond_t changed;
	pthread_mutex_t background;
	int			timeout_ms;
	InlineRedo *inline_redo;	/* of the library for the helpers' major; or NULL */
	RedoStatistics statistics;
	uint64_t	busy;			/* a bit for each helper; its pipes stay open meanwhile, even if it is removed */
	int			input[REDO_HELPERS_MAX];
	int			output[REDO_HELPERS_MAX];
};

RedoPool *
redo_pool_new(int timeout_ms)
{
	RedoPool   *pool = calloc(1, sizeof(RedoPool));

	if (pool == NULL)
		return NULL;
	pthread_mutex_init(&pool->lock, NULL);
	pthread_mutex_init(&pool->background, NULL);
	pthread_cond_init(&pool->changed, NULL);
	pool->timeout_ms = timeout_ms;
	return pool;
}

/* Before any thread knows the pool. */
void
redo_pool_set_inline(RedoPool *pool, InlineRedo *redo)
{
	pool->inline_redo = redo;
}

bool
redo_pool_apply_inline(const RedoPool *pool, const RedoRequest *request, const uint8_t *body, uint8_t *out)
{
	return pool->inline_redo != NULL && pool->inline_redo(request, body, out);
}

static void
close_pipes(RedoPool *pool, int number)
{
	close(pool->input[number]);
	close(pool->output[number]);
}

void
redo_pool_remove_all(RedoPool *pool)
{
	pthread_mutex_lock(&pool->lock);
	for (int i = 0; i < REDO_HELPERS_MAX; i++)
		if (pool->statistics.helpers & ~pool->busy & BIT(i))
			close_pipes(pool, i);
	pool->statistics.helpers = 0;
	pthread_cond_broadcast(&pool->changed);
	pthread_mutex_unlock(&pool->lock);
}

void
redo_pool_free(RedoPool *pool)
{
	redo_pool_remove_all(pool);
	INVARIANT(pool->busy == 0);
	pthread_cond_destroy(&pool->changed);
	pthread_mutex_destroy(&pool->lock);
	pthread_mutex_destroy(&pool->background);
	free(pool);
}

/* Add a helper by its non-blocking pipes, which stay the caller's.  0, or an errno. */
int
redo_pool_add(RedoPool *pool, int number, int input, int output)
{
	int			error = 0;

	pthread_mutex_lock(&pool->lock);
	if (number < 0 || number >= REDO_HELPERS_MAX || (pool->statistics.helpers | pool->busy) & BIT(number))
		error = EBUSY;
	else if ((pool->input[number] = fcntl(input, F_DUPFD_CLOEXEC, 0)) < 0)
		error = errno;
	else if ((pool->output[number] = fcntl(output, F_DUPFD_CLOEXEC, 0)) < 0)
	{
		error = errno;
		close(pool->input[number]);
	}
	else
	{
		pool->statistics.helpers |= BIT(number);
		pthread_cond_signal(&pool->changed);
	}
	pthread_mutex_unlock(&pool->lock);
	return error;
}

void
redo_pool_statistics(RedoPool *pool, RedoStatistics *statistics)
{
	pthread_mutex_lock(&pool->lock);
	*statistics = pool->statistics;
	pthread_mutex_unlock(&pool->lock);
}

bool
redo_pool_has_helper(RedoPool *pool)
{
	RedoStatistics statistics;

	redo_pool_statistics(pool, &statistics);
	return statistics.helpers != 0;
}

/* Wait for a free helper; -1 when there is no helper. */
static int
take_helper(RedoPool *pool)
{
	int			number = -1;

	pthread_mutex_lock(&pool->lock);
	pool->statistics.frames++;
	pool->statistics.waits += pool->statistics.helpers != 0 && (pool->statistics.helpers & ~pool->busy) == 0;
	while (pool->statistics.helpers != 0 && (pool->statistics.helpers & ~pool->busy) == 0)
		pthread_cond_wait(&pool->changed, &pool->lock);
	if (pool->statistics.helpers != 0)
	{
		number = __builtin_ctzll(pool->statistics.helpers & ~pool->busy);
		pool->busy |= BIT(number);
	}
	pthread_mutex_unlock(&pool->lock);
	return number;
}

static void
return_helper(RedoPool *pool, int number, bool works)
{
	pthread_mutex_lock(&pool->lock);
	INVARIANT(pool->busy & BIT(number));
	pool->busy &= ~BIT(number);
	if (works && pool->statistics.helpers & BIT(number))
		pthread_cond_signal(&pool->changed);
	else
	{
		pool->statistics.helpers &= ~BIT(number);
		close_pipes(pool, number);
		pthread_cond_broadcast(&pool->changed);
	}
	pthread_mutex_unlock(&pool->lock);
}

static int64_t
now_ms(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
	return (int64_t) now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

/* Write (POLLOUT) or read (POLLIN) all these parts before the deadline. */
static bool
transfer(int pipe, short direction, struct iovec *parts, int count, int64_t deadline_ms)
{
	/* an answer takes a while, and a request mostly fits into the pipe */
	for (bool wait = direction == POLLIN; count > 0; wait = true)
	{
		struct pollfd waiting = {.fd = pipe,.events = direction};
		int64_t		left_ms = deadline_ms - now_ms();
		ssize_t		moved;

		if (left_ms <= 0 || (wait && poll(&waiting, 1, (int) left_ms) == 0))
			return false;
		moved = direction == POLLIN ? readv(pipe, parts, count) : writev(pipe, parts, count);
		if (moved < 0 && (errno == EAGAIN || errno == EINTR))
			continue;
		if (moved <= 0)
			return false;
		for (; count > 0 && (size_t) moved >= parts->iov_len; parts++, count--)
			moved -= (ssize_t) parts->iov_len;
		if (count > 0)
			*parts = (struct iovec) {(uint8_t *) parts->iov_base + moved, parts->iov_len - (size_t) moved};
	}
	return true;
}

/*
 * Have a helper apply the requests of a frame, which begins with room for its header.  The pages arrive right where they are
 * wanted, and "done" says which are good.  False when there is no helper or it failed; the pages then hold garbage.
 */
bool
redo_pool_apply(RedoPool *pool, uint8_t *frame, size_t bytes, uint32_t count, uint8_t *const *pages, bool *done)
{
	RedoHeader	header = {FRAME_MAGIC, OPERATION_REDO, count, (uint32_t) (bytes - sizeof(RedoHeader))},
				answer;
	uint32_t	status[REDO_FRAME_PAGES][4];
	struct iovec request = {frame, bytes},
				parts[1 + 2 * REDO_FRAME_PAGES] = {{&answer, sizeof(answer)}};
	int			number = count <= REDO_FRAME_PAGES ? take_helper(pool) : -1;
	int64_t		deadline_ms = now_ms() + pool->timeout_ms;
	bool		works;

	if (number < 0)
		return false;
	memcpy(frame, &header, sizeof(header));
	for (uint32_t i = 0; i < count; i++)
	{
		parts[1 + 2 * i] = (struct iovec) {status[i], sizeof(status[i])};
		parts[2 + 2 * i] = (struct iovec) {pages[i], PAGE_BYTES};
	}
	header.bytes = count * (uint32_t) (sizeof(status[0]) + PAGE_BYTES);
	works = transfer(pool->input[number], POLLOUT, &request, 1, deadline_ms) &&
		transfer(pool->output[number], POLLIN, parts, 1 + 2 * (int) count, deadline_ms) &&
		memcmp(&answer, &header, sizeof(header)) == 0;
	return_helper(pool, number, works);
	for (uint32_t i = 0; works && i < count; i++)
		done[i] = status[i][0] == 0;
	return works;
}

/* The same for compaction, whose threads share one helper and leave the others to queries. */
bool
redo_pool_apply_in_background(RedoPool *pool, uint8_t *frame, size_t bytes, uint32_t count, uint8_t *const *pages, bool *done)
{
	bool		works;

	pthread_mutex_lock(&pool->background);
	works = redo_pool_apply(pool, frame, bytes, count, pages, done);
	pthread_mutex_unlock(&pool->background);
	return works;
}
