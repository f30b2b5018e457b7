/*
 * records.c
 *		What the parts of a snapshot share.
 */
#include "sessions/sessions.h"

#include "mb/pg_wchar.h"
#include "utils/memutils.h"

bool		neon_session_is_kept = false;

/* In the server's encoding, whatever the client's is. */
void
neon_put_text(StringInfo out, const char *text)
{
	appendBinaryStringInfo(out, text, strlen(text) + 1);
}

const char *
neon_get_text(StringInfo in)
{
	const char *text = pq_getmsgrawstring(in);

	(void) pg_verifymbstr(text, strlen(text), false);
	return text;
}

void
neon_put_record(StringInfo out, char kind, const StringInfoData *fields)
{
	pq_sendbyte(out, kind);
	pq_sendint32(out, fields->len);
	appendBinaryStringInfo(out, fields->data, fields->len);
}

void
neon_put_text_record(StringInfo out, char kind, const char *text)
{
	neon_put_record(out, kind, &(StringInfoData) {.data = (char *) text,.len = strlen(text) + 1});
}

/* The proxy counts the session under this reason, and gives the client the explanation. */
void
neon_refuse_resume(const char *reason, const char *explanation)
{
	ereport(ERROR,
			(errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
			 errmsg_internal("%s", explanation),
			 err_generic_string(PG_DIAG_CONSTRAINT_NAME, reason)));
}

static const char *
find_label(MemoryContext parent, const char *name)
{
	const char *found = NULL;

	for (MemoryContext child = parent->firstchild; child != NULL && found == NULL; child = child->nextchild)
	{
		if (strcmp(child->name, "dynahash") == 0 && strcmp(child->ident, name) == 0)
			found = child->ident;
		else if (strcmp(child->name, "GUCMemoryContext") == 0)
			found = find_label(child, name);
	}
	return found;
}

/*
 * One of the server's private hash tables; NULL before its first use.  A table's
 * memory context is labelled with its name, which is stored right behind the
 * table.  A table of our own shows the distance.
 */
HTAB *
neon_find_table(const char *name)
{
	static ptrdiff_t distance = 0;
	const char *label = find_label(TopMemoryContext, name);

	if (label != NULL && distance == 0)
	{
		HASHCTL		layout = {.keysize = sizeof(Oid),.entrysize = sizeof(Oid)};
		HTAB	   *sample = hash_create("neon sample", 1, &layout, HASH_ELEM | HASH_BLOBS);

		distance = find_label(TopMemoryContext, "neon sample") - (const char *) sample;
		hash_destroy(sample);
		if (distance <= 0 || distance > 256)
			elog(FATAL, "the server's hash tables have an unknown layout");
	}
	return label == NULL ? NULL : (HTAB *) (label - distance);
}

/* The locks that this process holds or waits for. */
HTAB *
neon_local_locks(void)
{
	static HTAB *locks = NULL;

	if (locks == NULL && (locks = neon_find_table("LOCALLOCK hash")) == NULL)
		elog(FATAL, "could not find the server's table of locks");
	return locks;
}

/* A relation's descriptor, or NULL if it is not cached.  This reads no catalog. */
struct RelationData *
neon_cached_relation(Oid oid)
{
	static HTAB *relations = NULL;
	struct
	{
		Oid			oid;
		struct RelationData *relation;
	}		   *entry;

	if (relations == NULL && (relations = neon_find_table("Relcache by OID")) == NULL)
		elog(FATAL, "could not find the server's table of relations");
	entry = hash_search(relations, &oid, HASH_FIND, NULL);
	return entry == NULL ? NULL : entry->relation;
}
