/*
 * publications.c
 *		An owner publishes all tables or sequences, or the tables of a schema.
 *
 * The server leaves that to superusers because it opens tables of other roles,
 * which an owner may read anyway.  The statement runs as the owner without those
 * parts, so row filters, domain checks and event triggers never run elevated.
 * The parts, which hold nothing but names, are added afterwards.
 */
#include "privileges/privileges.h"

#include "access/htup_details.h"
#include "access/table.h"
#include "access/xact.h"
#include "catalog/indexing.h"
#include "catalog/namespace.h"
#include "catalog/pg_publication.h"
#include "commands/publicationcmds.h"
#include "utils/inval.h"
#include "utils/lsyscache.h"
#include "utils/syscache.h"

/* Return the tables among the objects, and put the schemas, by name, into *schemas. */
static List *
split_objects(List *objects, List **schemas)
{
	List	   *tables = NIL;
	ListCell   *cell;

	foreach(cell, objects)
	{
		PublicationObjSpec *object = copyObject(lfirst_node(PublicationObjSpec, cell));

		if (object->pubobjtype == PUBLICATIONOBJ_TABLES_IN_CUR_SCHEMA)
		{
			List	   *path = fetch_search_path(false);	/* "$user" is another schema once elevated */

			if (path == NIL)
				ereport(ERROR, (errcode(ERRCODE_UNDEFINED_SCHEMA), errmsg("no schema has been selected for CURRENT_SCHEMA")));
			object->pubobjtype = PUBLICATIONOBJ_TABLES_IN_SCHEMA;
			object->name = get_namespace_name(linitial_oid(path));
		}
		if (object->pubobjtype == PUBLICATIONOBJ_TABLES_IN_SCHEMA)
			*schemas = lappend(*schemas, object);
		else
			tables = lappend(tables, object);
	}
	return tables;
}

static void
alter_elevated(AlterPublicationStmt statement)
{
	NeonIdentity before;

	NodeSetTag(&statement, T_AlterPublicationStmt);
	CommandCounterIncrement();
	before = neon_elevate();
	AlterPublication(make_parsestate(NULL), &statement);
	neon_end_elevation(before);
}

static void
add_schemas(char *publication, List *schemas)
{
	if (schemas != NIL)
		alter_elevated((AlterPublicationStmt) {.pubname = publication,.pubobjects = schemas,.action = AP_AddObjects});
}

#if NEON_PUBLISHES_MORE
/* "exceptions" are the tables behind EXCEPT, which have no row filters. */
static void
publish_all(char *publication, bool tables, bool sequences, List *exceptions)
{
	exceptions = copyObject(exceptions);
	foreach_node(PublicationObjSpec, exception, exceptions)
	{
		RangeVar   *name = exception->pubtable->relation;

		/* by the owner's search path and rights */
		name->schemaname = get_namespace_name(get_rel_namespace(RangeVarGetRelid(name, AccessShareLock, false)));
	}
	alter_elevated((AlterPublicationStmt) {.pubname = publication,.pubobjects = exceptions,.action = AP_SetObjects,
				   .for_all_tables = tables,.for_all_sequences = sequences});
}

static bool
create_for_all(const NeonUtility *call, const CreatePublicationStmt *whole)
{
	CreatePublicationStmt empty = {T_CreatePublicationStmt,.pubname = whole->pubname,.options = whole->options};

	if (!whole->for_all_tables && !whole->for_all_sequences)
		return false;
	neon_run_utility(call, (Node *) &empty);
	publish_all(whole->pubname, whole->for_all_tables, whole->for_all_sequences, whole->pubobjects);
	return true;
}

static bool
alter_for_all(const NeonUtility *call, const AlterPublicationStmt *whole)
{
	AlterPublicationStmt empty = {T_AlterPublicationStmt,.pubname = whole->pubname,.action = AP_AddObjects};

	if (!whole->for_all_tables && !whole->for_all_sequences)
		return false;
	neon_run_utility(call, (Node *) &empty);	/* this checks who owns the publication */
	publish_all(whole->pubname, whole->for_all_tables, whole->for_all_sequences, whole->pubobjects);
	return true;
}
#else
#define alter_for_all(call, whole) false

static void
add_all_tables(const char *publication)
{
	Relation	catalog = table_open(PublicationRelationId, RowExclusiveLock);
	HeapTuple	tuple;

	CommandCounterIncrement();
	tuple = SearchSysCacheCopy1(PUBLICATIONOID, ObjectIdGetDatum(get_publication_oid(publication, false)));
	((Form_pg_publication) GETSTRUCT(tuple))->puballtables = true;
	CatalogTupleUpdate(catalog, &tuple->t_self, tuple);
	CacheInvalidateRelcacheAll();
	table_close(catalog, RowExclusiveLock);
}

static bool
create_for_all(const NeonUtility *call, const CreatePublicationStmt *whole)
{
	CreatePublicationStmt empty = {T_CreatePublicationStmt,.pubname = whole->pubname,.options = whole->options};

	if (!whole->for_all_tables)
		return false;
	neon_run_utility(call, (Node *) &empty);
	add_all_tables(whole->pubname);
	return true;
}
#endif

/* Run an owner's CREATE or ALTER PUBLICATION; false if the statement is none. */
bool
neon_run_publication_statement(const NeonUtility *call, Node *statement)
{
	List	   *schemas = NIL;

	if (IsA(statement, CreatePublicationStmt) && neon_acts_as_owner())
	{
		CreatePublicationStmt plain = *(CreatePublicationStmt *) statement;

		if (create_for_all(call, &plain))
			return true;
		plain.pubobjects = split_objects(plain.pubobjects, &schemas);
		neon_run_utility(call, (Node *) &plain);
		add_schemas(plain.pubname, schemas);
		return true;
	}
	if (IsA(statement, AlterPublicationStmt) && ((AlterPublicationStmt *) statement)->action != AP_DropObjects &&
		neon_acts_as_owner())
	{
		AlterPublicationStmt plain = *(AlterPublicationStmt *) statement;

		if (alter_for_all(call, &plain))
			return true;
		/* also without any object left, this checks who owns the publication, and SET removes its schemas */
		plain.pubobjects = split_objects(plain.pubobjects, &schemas);
		neon_run_utility(call, (Node *) &plain);
		add_schemas(plain.pubname, schemas);
		return true;
	}
	return false;
}
