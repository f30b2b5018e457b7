/*
 * decoding.c
 *		Logical decoding reads only WAL that a quorum of safekeepers has.
 *
 * That goes for publications, for snapshots of new slots and for the SQL
 * functions alike: all of them load an output plugin.  The server finds a
 * plugin's first function with dlsym(); it gets one of ours instead, which puts
 * a wait into the reader that the plugin will be fed from.
 */
#include "commit/commit.h"

#include "access/xlog_internal.h"
#include "access/xlogreader.h"
#include "replication/logical.h"
#include "replication/output_plugin.h"

static LogicalOutputPluginInit plugin_init;
static LogicalDecodeStartupCB plugin_startup;
static XLogPageReadCB read_page = NULL; /* of the last decoding that began in this process */

bool
neon_decoding_guarded(void)
{
	return read_page != NULL;
}

static int
read_committed_page(XLogReaderState *reader, XLogRecPtr page, int wanted, XLogRecPtr record, char *buffer)
{
	int			count = read_page(reader, page, wanted, record, buffer);
	XLogRecPtr	committed;

	if (count <= 0)
		return count;
	/* the reader takes a page that ends with its header for a broken one */
	committed = neon_wait_for_quorum(page + Min(count, Max(wanted, (int) SizeOfXLogLongPHD + 1)));
	NeonEnsure(committed > page);
	return (int) Min((uint64) count, committed - page);
}

static void
start_guarded(LogicalDecodingContext *context, OutputPluginOptions *options, bool is_init)
{
	read_page = context->reader->routine.page_read;
	context->reader->routine.page_read = read_committed_page;
	if (plugin_startup)
		plugin_startup(context, options, is_init);
}

static void
init_guarded(OutputPluginCallbacks *callbacks)
{
	plugin_init(callbacks);
	plugin_startup = callbacks->startup_cb;
	callbacks->startup_cb = start_guarded;
}

/* What the server is to call for this symbol of a library. */
void *
neon_wrap_output_plugin(const char *name, void *function)
{
	if (strcmp(name, "_PG_output_plugin_init") != 0)
		return function;
	plugin_init = (LogicalOutputPluginInit) function;
	return (void *) init_guarded;
}
