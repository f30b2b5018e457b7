/*
 * A connection of the proxy, with or without TLS.  Python uses it for the login, and then lends it to the relay's thread, so the
 * state of TLS never has to move.  One thread uses a channel at a time, and no call blocks.  The process must ignore SIGPIPE.
 */
#include <errno.h>
#include <limits.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/ssl.h>
#include <sys/socket.h>

#include "channel.h"
#include "invariant.h"

static SSL_CTX *
new_context(const SSL_METHOD *method)
{
	SSL_CTX    *context = SSL_CTX_new(method);

	if (context == NULL)
		return NULL;
	SSL_CTX_set_min_proto_version(context, TLS1_2_VERSION);
	SSL_CTX_set_options(context, SSL_OP_NO_RENEGOTIATION | SSL_OP_NO_COMPRESSION | SSL_OP_CIPHER_SERVER_PREFERENCE);
	SSL_CTX_set_mode(context, SSL_MODE_ENABLE_PARTIAL_WRITE | SSL_MODE_ACCEPT_MOVING_WRITE_BUFFER | SSL_MODE_RELEASE_BUFFERS);
	/* A peer that sends only records without data must not keep the thread in one call. */
	SSL_CTX_clear_mode(context, SSL_MODE_AUTO_RETRY);
	SSL_CTX_set_read_ahead(context, 1); /* one system call for a record, not two */
	/* As Postgres.  libpq leaves the rest of a larger record in OpenSSL, while its caller waits for the socket. */
	SSL_CTX_set_max_send_fragment(context, 8192);
	/* Without resumption, every client sees a renewed certificate. */
	SSL_CTX_set_options(context, SSL_OP_NO_TICKET);
	SSL_CTX_set_num_tickets(context, 0);
	SSL_CTX_set_session_cache_mode(context, SSL_SESS_CACHE_OFF);
	return context;
}

/* Clients that begin with TLS at once insist on the protocol's name. */
static int
choose_protocol(SSL *tls, const unsigned char **chosen, unsigned char *length, const unsigned char *offered, unsigned size, void *arg)
{
	static const unsigned char ours[] = "\012postgresql";

	(void) tls, (void) arg;
	if (size > 0 && SSL_select_next_proto((unsigned char **) chosen, length, ours, sizeof(ours) - 1, offered, size) == OPENSSL_NPN_NEGOTIATED)
		return SSL_TLSEXT_ERR_OK;
	return SSL_TLSEXT_ERR_NOACK;
}

static bool
use_chain(SSL_CTX *context, const char *pem)
{
	BIO		   *source = BIO_new_mem_buf(pem, -1);
	bool		is_good = source != NULL;
	X509	   *certificate;

	for (int i = 0; is_good && (certificate = PEM_read_bio_X509_AUX(source, NULL, NULL, "")) != NULL; i++)
	{
		is_good = i == 0 ? SSL_CTX_use_certificate(context, certificate) : SSL_CTX_add1_chain_cert(context, certificate);
		X509_free(certificate);
	}
	BIO_free(source);
	return is_good;
}

static bool
use_key(SSL_CTX *context, const char *pem)
{
	BIO		   *source = BIO_new_mem_buf(pem, -1);
	EVP_PKEY   *key = source == NULL ? NULL : PEM_read_bio_PrivateKey(source, NULL, NULL, "");
	bool		is_good = key != NULL && SSL_CTX_use_PrivateKey(context, key) && SSL_CTX_check_private_key(context);

	EVP_PKEY_free(key);
	BIO_free(source);
	return is_good;
}

/* Of PEM texts.  NULL when they are not usable. */
SSL_CTX *
tls_server_context(const char *key, const char *chain, const char *ciphers)
{
	SSL_CTX    *context = new_context(TLS_server_method());

	if (context != NULL && use_chain(context, chain) && use_key(context, key) && SSL_CTX_set_cipher_list(context, ciphers))
		SSL_CTX_set_alpn_select_cb(context, choose_protocol, NULL);
	else
	{
		SSL_CTX_free(context);
		context = NULL;
	}
	ERR_clear_error();
	return context;
}

static int
accept_any_chain(X509_STORE_CTX *chain, void *arg)
{
	(void) chain, (void) arg;
	return 1;
}

/* It verifies nothing: the certificate of computes is for clients, and the mesh authenticates hosts. */
SSL_CTX *
tls_client_context(void)
{
	SSL_CTX    *context = new_context(TLS_client_method());

	if (context != NULL)		/* or OpenSSL would verify the chain, and ignore the result */
		SSL_CTX_set_cert_verify_callback(context, accept_any_chain, NULL);
	return context;
}

/* Its channels keep it alive. */
void
tls_free_context(SSL_CTX *context)
{
	SSL_CTX_free(context);
}

Channel *
channel_new(int fd)
{
	Channel    *channel = calloc(1, sizeof(Channel));

	if (channel != NULL)
		channel->fd = fd;
	return channel;
}

/* As the server if the context has a certificate.  False without memory. */
bool
channel_start_tls(Channel *channel, SSL_CTX *context)
{
	INVARIANT(channel->tls == NULL && channel->unsent.data == NULL);
	if ((channel->tls = SSL_new(context)) == NULL || !SSL_set_fd(channel->tls, channel->fd))
		return false;
	(SSL_CTX_get0_certificate(context) != NULL ? SSL_set_accept_state : SSL_set_connect_state) (channel->tls);
	return true;
}

/* Of a call that has not succeeded. */
static int
tls_error(const Channel *channel, int result)
{
	int			error = SSL_get_error(channel->tls, result);

	if (error != SSL_ERROR_WANT_READ && error != SSL_ERROR_WANT_WRITE)
		ERR_clear_error();
	return error;
}

/* Errors that other code has left in this thread would count as those of the next call. */
static void
forget_errors(void)
{
	if (ERR_peek_error() != 0)
		ERR_clear_error();
}

int
channel_handshake(Channel *channel)
{
	int			result;

	forget_errors();
	if ((result = SSL_do_handshake(channel->tls)) == 1)
		return HANDSHAKE_DONE;
	result = tls_error(channel, result);
	return result == SSL_ERROR_WANT_READ ? HANDSHAKE_READS : result == SSL_ERROR_WANT_WRITE ? HANDSHAKE_WRITES : HANDSHAKE_FAILED;
}

/* Goes on in the clear.  False if there is no TLS, or if bytes in its buffers would be lost. */
bool
channel_end_tls(Channel *channel)
{
	if (channel->tls == NULL || channel->unsent.data != NULL || SSL_has_pending(channel->tls))
		return false;
	SSL_free(channel->tls);
	channel->tls = NULL;
	return true;
}

/* Whether the server has shown this certificate (DER). */
bool
channel_peer_has(const Channel *channel, const char *certificate, size_t length)
{
	X509	   *shown = channel->tls == NULL ? NULL : SSL_get0_peer_certificate(channel->tls);
	unsigned char *encoded = NULL;
	bool		is_same = shown != NULL && i2d_X509(shown, &encoded) == (int) length && memcmp(encoded, certificate, length) == 0;

	OPENSSL_free(encoded);
	return is_same;
}

/* At most one record of TLS.  Sets *has_more if a call without new input can make progress. */
static size_t
read_once(Channel *channel, char *buffer, size_t size, bool *has_more)
{
	ssize_t		got;
	bool		would_block = false;

	*has_more = false;
	if (channel->at_end)
		return 0;
	if (channel->tls == NULL)
	{
		got = recv(channel->fd, buffer, size, MSG_DONTWAIT);
		channel->at_end = got == 0 || (got < 0 && errno != EAGAIN && errno != EINTR);
		return got > 0 ? (size_t) got : 0;
	}
	/* OpenSSL answers a client's KeyUpdate within the read, and fails if a record is half written.  Postgres does not read then either. */
	if ((channel->read_waits = channel->unsent.data != NULL && SSL_is_server(channel->tls)))
		return 0;
	forget_errors();
	errno = 0;
	if ((got = SSL_read(channel->tls, buffer, size > INT_MAX ? INT_MAX : (int) size)) <= 0)
	{
		int			error;

		would_block = errno == EAGAIN;
		error = tls_error(channel, (int) got);
		channel->read_waits = error == SSL_ERROR_WANT_WRITE;
		channel->at_end = error != SSL_ERROR_WANT_READ && !channel->read_waits;
	}
	*has_more = !channel->at_end && !would_block && SSL_has_pending(channel->tls);
	return got > 0 ? (size_t) got : 0;
}

/* Reads until it has "enough", or until only the socket can bring more. */
static size_t
read_records(Channel *channel, char *buffer, size_t size, size_t enough)
{
	const int	records_with_read_ahead = 8;	/* of 16 kB; after these, only what OpenSSL has buffered */
	size_t		got = 0;
	int			records = 0;

	for (bool has_more = true; has_more && got < enough; records++)
	{
		if (records == records_with_read_ahead)
			SSL_set_read_ahead(channel->tls, 0);
		got += read_once(channel, buffer + got, size - got, &has_more);
	}
	if (records > records_with_read_ahead)
		SSL_set_read_ahead(channel->tls, 1);
	return got;
}

/* 0: wait until the socket is readable.  -2: wait until it is writable.  -1: the connection has ended. */
int64_t
channel_read(Channel *channel, char *buffer, size_t size)
{
	size_t		got = read_records(channel, buffer, size, 1);

	return got > 0 ? (int64_t) got : channel->at_end ? -1 : channel->read_waits ? -2 : 0;
}

/* Into CHANNEL_BUFFER_BYTES.  Unless read_waits, it leaves nothing in OpenSSL, where epoll would not see it.  Look at at_end too. */
size_t
channel_read_batch(Channel *channel, char *buffer)
{
	size_t		got = read_records(channel, buffer, CHANNEL_BUFFER_BYTES, CHANNEL_BUFFER_BYTES);

	ASSERT(channel->tls == NULL || got < CHANNEL_BUFFER_BYTES);
	return got;
}

/* How much the socket takes now.  A broken one takes all: its end shows in a read, after the peer's last message. */
static size_t
give(Channel *channel, const char *data, size_t length)
{
	size_t		given = 0;

	while (given < length && !channel->is_broken)
	{
		size_t		left = length - given;
		ssize_t		sent;

		if (channel->tls == NULL)
			sent = send(channel->fd, data + given, left, MSG_NOSIGNAL | MSG_DONTWAIT);
		else
		{
			forget_errors();
			sent = SSL_write(channel->tls, data + given, left > INT_MAX ? INT_MAX : (int) left);
		}
		if (sent <= 0)
		{
			channel->is_broken = channel->tls ? tls_error(channel, (int) sent) != SSL_ERROR_WANT_WRITE : errno != EAGAIN && errno != EINTR;
			break;
		}
		given += (size_t) sent;
	}
	given = channel->is_broken ? length : given;
	channel->sent += given;
	return given;
}

/* Queues what the socket does not take.  False without memory; then the stream has a gap, and must end. */
bool
channel_write(Channel *channel, const char *data, size_t length)
{
	size_t		given = channel->unsent.data == NULL ? give(channel, data, length) : 0;

	return given == length || bytes_append(&channel->unsent, data + given, length - given);
}

/* Whether the queue is empty now. */
bool
channel_flush(Channel *channel)
{
	Bytes	   *unsent = &channel->unsent;

	if (unsent->data != NULL)
		unsent->begin += give(channel, unsent->data + unsent->begin, unsent->end - unsent->begin);
	if (unsent->begin == unsent->end)
		bytes_clear(unsent);
	return unsent->data == NULL;
}

/* Ends TLS properly if the socket takes that at once. */
void
channel_free(Channel *channel)
{
	if (channel->tls != NULL)
	{
		if (!channel->at_end && !channel->is_broken && channel->unsent.data == NULL && SSL_is_init_finished(channel->tls))
			(void) SSL_shutdown(channel->tls);
		SSL_free(channel->tls);
		ERR_clear_error();
	}
	bytes_clear(&channel->unsent);
	free(channel);
}
