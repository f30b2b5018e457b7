/*
 * A connection with or without TLS; see channel.c.
 */
#ifndef NEON_CHANNEL_H
#define NEON_CHANNEL_H

#include <stdint.h>

#include "bytes.h"

#define CHANNEL_BUFFER_BYTES (256 * 1024)

enum
{
	HANDSHAKE_DONE,
	HANDSHAKE_READS,
	HANDSHAKE_WRITES,
	HANDSHAKE_FAILED
};

typedef struct Channel
{
	int			fd;				/* non-blocking, and the caller's */
	struct ssl_st *tls;
	Bytes		unsent;
	uint64_t	sent;			/* bytes that the peer may have received */
	bool		at_end;			/* nothing more will be read */
	bool		read_waits;		/* call a read again when the socket is writable, not when it is readable */
	bool		is_broken;		/* nothing more can be written */
} Channel;

extern struct ssl_ctx_st *tls_server_context(const char *key, const char *chain, const char *ciphers);
extern struct ssl_ctx_st *tls_client_context(void);
extern void tls_free_context(struct ssl_ctx_st *context);

extern Channel *channel_new(int fd);
extern bool channel_start_tls(Channel *channel, struct ssl_ctx_st *context);
extern int	channel_handshake(Channel *channel);
extern bool channel_end_tls(Channel *channel);
extern bool channel_peer_has(const Channel *channel, const char *certificate, size_t length);
extern int64_t channel_read(Channel *channel, char *buffer, size_t size);
extern size_t channel_read_batch(Channel *channel, char *buffer);
extern bool channel_write(Channel *channel, const char *data, size_t length);
extern bool channel_flush(Channel *channel);
extern void channel_free(Channel *channel);

#endif
