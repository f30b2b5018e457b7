/*
 * Sessions that are only copied between two sockets each; see relay.c.
 */
#ifndef NEON_RELAY_H
#define NEON_RELAY_H

#include <stdint.h>

typedef struct Copier Copier;

extern Copier *copier_new(int linger_ms);
extern int	copier_ended_fd(const Copier *copier);
extern int	copier_add(Copier *copier, uint64_t id, int fd, int other_fd);
extern int	copier_next_ended(Copier *copier, uint64_t *id);
extern int	copier_run(Copier *copier);
extern void copier_stop(Copier *copier);
extern void copier_free(Copier *copier);

#endif
