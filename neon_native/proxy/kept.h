/*
 * What the relay knows of a session that can outlive its backend; see kept.c.
 */
#ifndef NEON_KEPT_H
#define NEON_KEPT_H

#include "channel.h"
#include "marks.h"

/* Outcomes beside the obstacles. */
#define KEPT_CLOSED (-1)		/* by the client, or by the backend with an error of its own */
#define KEPT_TORN (-2)			/* within a message, so the client cannot be told why */

typedef struct Kept
{
	Bytes		snapshot;
	Bytes		pending;		/* the client's bytes that no backend has executed */
	bool		is_too_large;	/* the snapshot was dropped, until a mark replaces it */
	bool		client_has_left;
	/* of the present backend */
	uint8_t		head[MARK_HEAD_BYTES];	/* of the message that is being read, or else of the last one */
	uint8_t		head_bytes;
	uint32_t	body_left;
	bool		is_corrupt;
} Kept;

extern Kept *kept_new(void);
extern bool kept_attach(Kept *kept, Channel *compute, const char *more, size_t length);
extern size_t kept_filter(Kept *kept, char *data, size_t length);
extern void kept_note_client(Kept *kept, const char *data, size_t length);
extern bool kept_is_leaving(const Kept *kept);
extern bool kept_is_idle(const Kept *kept, const Channel *compute);
extern bool kept_has_left(const Kept *kept, const Channel *compute);
extern int	kept_detach(Kept *kept, const Channel *compute);
extern const char *kept_snapshot(const Kept *kept, size_t *length);
extern bool kept_has_pending(const Kept *kept);
extern void kept_free(Kept *kept);

#endif
