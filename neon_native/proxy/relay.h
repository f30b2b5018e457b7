/*
 * Sessions that are only copied between two channels each; see relay.c.
 */
#ifndef NEON_RELAY_H
#define NEON_RELAY_H

#include "kept.h"

typedef struct Copier Copier;

extern Copier *copier_new(int linger_ms);
extern int	copier_ended_fd(const Copier *copier);
extern int	copier_add(Copier *copier, uint64_t id, Channel *client, Channel *compute, Kept *kept);
extern int	copier_next_ended(Copier *copier, uint64_t *id);
extern int	copier_run(Copier *copier);
extern void copier_close_idle(Copier *copier, int quiet_ms);
extern void copier_stop(Copier *copier);
extern void copier_free(Copier *copier);

#endif
