/*
 * channel_binding.c
 *		Binds a SCRAM login to the TLS connection that the client has with the proxy.
 *
 * The key for the endpoints' names stays in the proxy, because a superuser can
 * read every file of a compute.  Channel binding needs only the certificate, so
 * the proxy sends that in the startup packet.  The server's own SCRAM code then
 * runs with a copy of the port that claims to have TLS with this certificate.
 *
 * Invariant: only a proxy can name the certificate.  It removes the parameter
 * from its clients' packets, and nothing else reaches an endpoint's port.
 */
#include "neon.h"

#include <dlfcn.h>

#include "common/base64.h"
#include "libpq/libpq-be.h"
#include "libpq/sasl.h"
#include "libpq/scram.h"
#include "utils/guc.h"

#define PARAMETER	"neon_proxy.certificate"	/* DER in base64; to an earlier library it is a custom setting */

static pg_be_sasl_mech scram;
static struct
{
	Port		port;
	void	   *openssl[2];		/* fields that our build does not see (base.h); NULL without TLS */
}			bound;
static char *encoded = NULL;	/* the parameter's value */
static void *(*get_certificate) (const void *ssl);
static void *(*parse_certificate) (void **into, const unsigned char **der, long length);

static Port *
as_the_client_sees(Port *port)
{
	for (int i = 0; encoded == NULL && i + 1 < list_length(port->guc_options); i += 2)
		if (strcmp(list_nth(port->guc_options, i), PARAMETER) == 0)
		{
			encoded = list_nth(port->guc_options, i + 1);
			port->guc_options = list_delete_nth_cell(list_delete_nth_cell(port->guc_options, i), i);
		}
	/* Clients reach a static compute without a proxy. */
	if (encoded == NULL || port->ssl_in_use || GetConfigOption("neon.endpoint_id", false, false)[0] == '\0')
		return port;
	bound.port = *port;
	bound.port.ssl_in_use = true;
	return &bound.port;
}

static void
get_mechanisms(Port *port, StringInfo names)
{
	scram.get_mechanisms(as_the_client_sees(port), names);
}

static void *
begin_exchange(Port *port, const char *mechanism, const char *verifier)
{
	return scram.init(as_the_client_sees(port), mechanism, verifier);
}

static void *
certificate_of(const void *ssl)
{
	unsigned char *der;
	int			length;
	void	   *certificate = NULL;

	if (ssl != NULL || encoded == NULL)
		return get_certificate(ssl);
	der = palloc(length = pg_b64_dec_len(strlen(encoded)));
	if ((length = pg_b64_decode(encoded, strlen(encoded), (void *) der, length)) > 0)
		certificate = parse_certificate(NULL, (const unsigned char **) &der, length);
	if (certificate == NULL)
		ereport(FATAL, (errcode(ERRCODE_PROTOCOL_VIOLATION), errmsg("the proxy has sent an invalid certificate")));
	return certificate;
}

void
neon_bind_logins_to_proxy(void)
{
	get_certificate = dlsym(RTLD_DEFAULT, "SSL_get_certificate");
	parse_certificate = dlsym(RTLD_DEFAULT, "d2i_X509");
	if (get_certificate == NULL || parse_certificate == NULL)
		ereport(FATAL, (errmsg("library \"neon\" needs a server that was built with OpenSSL")));
	scram = pg_be_scram_mech;
	neon_replace_import(get_certificate, certificate_of, "SSL_get_certificate");
	neon_replace_pointer((void **) &pg_be_scram_mech.get_mechanisms, get_mechanisms);
	neon_replace_pointer((void **) &pg_be_scram_mech.init, begin_exchange);
}
