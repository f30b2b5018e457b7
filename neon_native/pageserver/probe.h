/*
 * Summarizes what the reader's search finds for each of many keys, without redo: see read/probes.py.
 */
#ifndef NEON_PROBE_H
#define NEON_PROBE_H

#include "reader.h"

typedef struct Probe
{
	uint64_t	key_hi;
	uint64_t	key_lo;
	uint64_t	lsn;
	uint64_t	inherited;		/* a branch has its ancestor's value */
	uint64_t	with_bytes;		/* the digest also covers values */
	uint64_t	status;			/* READ_MISSING: the rows give no value */
	uint64_t	rows;
	uint64_t	digest;			/* of the rows, except for shortcuts */
	uint64_t	shortcuts;		/* images at the LSN of the record before them, which a flush or a merge may add */
} Probe;

extern void timeline_probe(const Timeline *timeline, Call *call, Probe *probes, size_t count, uint64_t extent, uint64_t floor);

#endif
