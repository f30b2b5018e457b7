/*
 * sequences.c
 *		currval() and lastval() of a kept session.
 *
 * They change with most inserts, so only a backend that leaves in a drain reports
 * them.  After a crash both raise the error of a session that has no value yet.
 */
#include "sessions/sessions.h"

#include "access/xact.h"
#include "miscadmin.h"
#include "utils/acl.h"
#include "utils/fmgrprotos.h"
#include "utils/memutils.h"
#include "utils/syscache.h"

/* SeqTableData, which is private to the server's sequence.c */
typedef struct Value
{
	Oid			sequence;
	Oid			file;
	LocalTransactionId transaction;
	bool		is_valid;
	int64		last;
	int64		cached;
	int64		increment;		/* 0 until the first nextval() */
} Value;

static List *restored = NIL;
static Oid	restored_last = InvalidOid;

/* This backend's own. */
static List *
own_values(bool only_of_nextval)
{
	HTAB	   *table = neon_find_table("Sequence values");
	HASH_SEQ_STATUS scan;
	List	   *values = NIL;
	Value	   *value;

	if (table != NULL)
		for (hash_seq_init(&scan, table); (value = hash_seq_search(&scan)) != NULL;)
			if (value->is_valid && (!only_of_nextval || value->increment != 0))
				values = lappend(values, value);
	return values;
}

static const Value *
find(const List *values, Oid sequence)
{
	for (int i = 0; i < list_length(values); i++)
		if (((const Value *) list_nth(values, i))->sequence == sequence)
			return list_nth(values, i);
	return NULL;
}

static Datum
neon_currval(PG_FUNCTION_ARGS)
{
	Oid			sequence = PG_GETARG_OID(0);
	const Value *value = find(restored, sequence);

	if (value == NULL || find(own_values(false), sequence) != NULL || !SearchSysCacheExists1(SEQRELID, sequence) ||
		pg_class_aclcheck(sequence, GetUserId(), ACL_SELECT | ACL_USAGE) != ACLCHECK_OK)
		return currval_oid(fcinfo);
	PG_RETURN_INT64(value->last);
}

static Datum
neon_lastval(PG_FUNCTION_ARGS)
{
	if (!OidIsValid(restored_last) || own_values(true) != NIL || !SearchSysCacheExists1(SEQRELID, restored_last))
		return lastval(fcinfo);
	return DirectFunctionCall1(neon_currval, restored_last);
}

/* The server tells only the value. */
static Oid
last_sequence(void)
{
	List	   *candidates = own_values(true);
	MemoryContext context = CurrentMemoryContext;
	uint32		holds = QueryCancelHoldoffCount;
	volatile Oid found = InvalidOid;

	if (list_length(candidates) <= 1)
		return candidates == NIL ? restored_last : ((Value *) linitial(candidates))->sequence;
	StartTransactionCommand();
	PG_TRY();
	{
		int64		last = DatumGetInt64(DirectFunctionCall1(lastval, 0));

		for (int i = 0; i < list_length(candidates); i++)
			if (((Value *) list_nth(candidates, i))->last == last)
				found = ((Value *) list_nth(candidates, i))->sequence;
	}
	PG_CATCH();
	{
		/* The sequence is dropped, or the role may not read it.  The client's own call will fail too. */
		FlushErrorState();
		QueryCancelHoldoffCount = holds;
	}
	PG_END_TRY();
	AbortCurrentTransaction();
	MemoryContextSwitchTo(context);
	return found;
}

void
neon_put_sequences(StringInfo out)
{
	Oid			last = last_sequence();
	List	   *values = list_concat(own_values(false), restored);
	StringInfoData fields;

	initStringInfo(&fields);
	for (int i = 0; i < list_length(values); i++)
	{
		const Value *value = list_nth(values, i);

		if (find(values, value->sequence) != value)
			continue;
		resetStringInfo(&fields);
		pq_sendint32(&fields, value->sequence);
		pq_sendint64(&fields, value->last);
		pq_sendbyte(&fields, value->sequence == last);
		neon_put_record(out, RECORD_SEQUENCE, &fields);
	}
}

void
neon_restore_sequence(StringInfo in)
{
	MemoryContext outer = MemoryContextSwitchTo(TopMemoryContext);
	Value	   *value = palloc0(sizeof(Value));

	value->sequence = pq_getmsgint(in, 4);
	value->last = pq_getmsgint64(in);
	if (pq_getmsgbyte(in))
		restored_last = value->sequence;
	restored = lappend(restored, value);
	MemoryContextSwitchTo(outer);
}

void
neon_forget_sequences(void)
{
	list_free_deep(restored);
	restored = NIL;
	restored_last = InvalidOid;
}

void
neon_watch_sequences(void)
{
	neon_replace_function(currval_oid, neon_currval, "currval_oid");
	neon_replace_function(lastval, neon_lastval, "lastval");
}
