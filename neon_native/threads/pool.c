#include "pool.h"

#include <pthread.h>
#include <signal.h>
#include <stdbool.h>

#include "invariant.h"

#define STACK_BYTES (1 << 20)

/* One call of pool_run().  It lives on the caller's stack. */
typedef struct Job
{
	PoolWork	work;
	void	   *context;
	int			parts;
	int			begun;
	int			ended;
	pthread_cond_t has_ended;
	struct Job *next;
} Job;

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t has_parts = PTHREAD_COND_INITIALIZER;
static Job *jobs;				/* those with parts that have not begun, oldest first */
static int	threads;
static int	unfinished;			/* parts of all jobs, less one for each caller */

/* The link that points to this job, or to nothing for NULL. */
static Job **
link_to(const Job *job)
{
	Job		  **link = &jobs;

	while (*link != job)
		link = &(*link)->next;
	return link;
}

/* The lock is held before and after, and free meanwhile. */
static void
run_next_part(Job *job)
{
	int			part = job->begun++;

	INVARIANT(part < job->parts);
	if (job->begun == job->parts)
		*link_to(job) = job->next;
	pthread_mutex_unlock(&lock);
	job->work(job->context, part);
	pthread_mutex_lock(&lock);
	unfinished--;
	if (++job->ended == job->parts)
		pthread_cond_signal(&job->has_ended);
}

static void *
serve(void *unused)
{
	pthread_setname_np(pthread_self(), "pool");
	pthread_mutex_lock(&lock);
	for (;;)
	{
		if (jobs != NULL)
			run_next_part(jobs);
		else
			pthread_cond_wait(&has_parts, &lock);
	}
	return unused;
}

/* The thread takes no signal, because a signal must interrupt the wait of Python's event loop. */
static bool
start_thread(void)
{
	pthread_attr_t attributes;
	pthread_t	thread;
	sigset_t	all,
				before;
	int			error;

	if (pthread_attr_init(&attributes) != 0)
		return false;
	pthread_attr_setdetachstate(&attributes, PTHREAD_CREATE_DETACHED);
	pthread_attr_setstacksize(&attributes, STACK_BYTES);
	sigfillset(&all);
	pthread_sigmask(SIG_SETMASK, &all, &before);
	error = pthread_create(&thread, &attributes, serve, NULL);
	pthread_sigmask(SIG_SETMASK, &before, NULL);
	pthread_attr_destroy(&attributes);
	return error == 0;
}

/*
 * Call work(context, 0) to work(context, parts - 1).  The caller runs each part that no thread has taken, so a single part runs
 * inline, and the work also ends if no thread can be started.
 */
void
pool_run(int parts, PoolWork work, void *context)
{
	Job			job = {work, context, parts,.has_ended = PTHREAD_COND_INITIALIZER};

	if (parts <= 1)
	{
		if (parts == 1)
			work(context, 0);
		return;
	}
	pthread_mutex_lock(&lock);
	*link_to(NULL) = &job;
	unfinished += parts - 1;
	while (threads < unfinished && threads < POOL_THREADS_MAX && start_thread())
		threads++;
	for (int i = 1; i < parts; i++)
		pthread_cond_signal(&has_parts);
	while (job.begun < parts)
		run_next_part(&job);
	while (job.ended < parts)
		pthread_cond_wait(&job.has_ended, &lock);
	unfinished++;
	pthread_mutex_unlock(&lock);
	pthread_cond_destroy(&job.has_ended);
}
