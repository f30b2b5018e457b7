/*
 * Answers the GetPage requests of one connection, without a step of Python: see read/thread_stream.py.
 */
#ifndef NEON_PAGESTREAM_H
#define NEON_PAGESTREAM_H

#include "reader.h"

#define PAGESTREAM_INPUT_BYTES (16 * 1024)
#define PAGESTREAM_BATCH 32
#define PAGESTREAM_TIME_BUCKETS 16

/* Python reads these while the thread works. */
typedef struct PagestreamStatistics
{
	uint64_t	microseconds;
	uint64_t	batches_by_size[PAGESTREAM_BATCH + 1];
	uint64_t	batches_by_time[PAGESTREAM_TIME_BUCKETS];
	uint64_t	bounds_us[PAGESTREAM_TIME_BUCKETS]; /* upper ones, set by Python; 0 is none */
} PagestreamStatistics;

extern int64_t pagestream_serve(const Timeline *timeline, int socket, int version, int idle_ms, int most_parts, uint8_t *input,
								size_t filled, uint64_t *served, PagestreamStatistics *statistics);

#endif
