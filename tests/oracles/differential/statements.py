"""Random SQL, one statement at a time.

Invariant: a statement has the same outcome on two correct servers. So none returns an xid, an OID or a time, and none depends
on the physical order of rows. A statement may fail.
"""

from random import Random

TABLES = ("t1", "t2", "t3", "u1", "u2")  # those with u are created unlogged
SEQUENCES = ("s1", "s2")
ROLES = ("r1", "r2", "r3")
ORIGINS = ("o1", "o2")
_LAST_ID = 1500
_INDEXES = (
    *("btree (n)", "btree (n, id) where n > 3", "btree (md5(body))", "hash (n)", "brin (id)"),
    *("gin ((array[n, id % 7]))", "gist (int4range(id, id + 5))", "spgist (left(body, 20))"),
)
#: None of them changes the result of a statement, so it does not matter when a reload takes effect.
_SYSTEM_SETTINGS = {
    "work_mem": ("'2MB'", "'12MB'"),
    "timezone": ("'Europe/Berlin'", "'Asia/Tokyo'"),
    "default_text_search_config": ("'pg_catalog.german'", "'pg_catalog.simple'"),
    "application_name": ("'it''s'", r"'back\slash # no comment'"),
    "max_files_per_process": ("500", "2000"),
    "max_wal_size": ("'2GB'", "'3GB'"),
}


def _ids(random: Random) -> str:
    first = random.choice((1, random.randint(1, _LAST_ID)))
    return f"id between {first} and {first + random.choice((0, 3, 40, _LAST_ID))}"


def create_table(random: Random, table: str) -> str:
    """A table with some rows."""
    kind = "unlogged table" if table.startswith("u") else "table"
    columns = f"(id int primary key, n int, body text) with (fillfactor = {random.choice((50, 100))})"
    rows = f"select g, g % 10, 'row ' || g from generate_series(1, {random.choice((5, 300))}) g"
    return f"create {kind} if not exists {table} {columns}; insert into {table} (id, n, body) {rows} on conflict do nothing"


def change_rows(random: Random, table: str) -> str:
    """INSERT, UPDATE, DELETE, or a read through an index."""
    first, number = random.randint(1, _LAST_ID), random.randint(0, 9)
    series = f"generate_series({first}, {first + random.choice((0, 10, 400))}) g"
    toasted = f"(select string_agg(md5(h::text), '' order by h) from generate_series({first}, {first + 300}) h)"
    insert = f"insert into {table} (id, n, body)"
    return random.choice((
        f"{insert} select g, {number}, repeat('x', g % 200) from {series} on conflict do nothing",
        f"{insert} select g, {number}, 'upsert' from {series} on conflict (id) do update set n = {table}.n + 1",
        f"{insert} values ({first}, {number}, {toasted}) on conflict (id) do update set body = excluded.body",
        f"update {table} set n = n + 1 where {_ids(random)}",
        f"update {table} set body = 'update {first}' where {_ids(random)}",
        f"delete from {table} where id > {first} or id % 10 = {number}",
        f"select count(*), sum(id) from {table} where n = {number} union all select count(*), sum(n)"
        f" from {series}, lateral (select n from {table} where id = g * 37 % {_LAST_ID} offset 0) x order by 1, 2",
        f"select count(*), sum(id) from {table} where array[n, id % 7] @> array[{number}]",
        f"select count(*), sum(id) from {table} where int4range(id, id + 5) @> {first} or left(body, 20) = 'upsert'",
    ))  # fmt: skip


def lock_rows(random: Random, table: str) -> str:
    """Locks that other sessions can share, which makes multixacts."""
    mode = random.choice(("key share", "key share", "share", "no key update"))
    return f"select count(*) from (select from {table} where {_ids(random)} order by id for {mode} skip locked) locked"


def many_multixacts(random: Random, table: str) -> str:
    """Each subtransaction makes a multixact with its parent, and the update at the end may make one with an updater."""
    row = f"{table} where id = (select min(id) from {table})"
    undo = "raise data_exception; exception when data_exception then null;"
    update = random.choice(("", f"begin update {table} set n = n + 1 where id <= 5; exception when others then null; end;"))
    return (
        f"do $$ begin perform from {table} where id <= 5 for key share; perform from {row} for key share; "
        f"for i in 1..{random.choice((3, 60, 400, 2100))} loop begin perform from {row} for share; {undo} end; end loop; "
        f"{update} end $$"
    )


def alter_table(random: Random, table: str) -> str:
    """DDL that may run inside a transaction."""
    index = random.randrange(len(_INDEXES))
    column = f"c{random.randint(1, 3)}"
    return random.choice((
        f"create index if not exists {table}_i{index} on {table} using {_INDEXES[index]}",
        f"create index if not exists {table}_i{index} on {table} using {_INDEXES[index]}",
        f"drop index if exists {table}_i{index}",
        f"alter table {table} add column if not exists {column} int default {random.randint(0, 99)}",
        f"alter table {table} drop column if exists {column}",
        f"alter table {table} alter column body type {random.choice(('varchar(20000)', 'text'))} using body || ''",
        f"alter table {table} set {random.choice(('logged', 'unlogged'))}",
        f"truncate {table}",
        f"cluster {table} using {table}_pkey",
        f"reindex table {table}",
        f"comment on table {table} is 'comment {random.randint(0, 99)}'",
        f"drop table if exists {table}_copy; create table {table}_copy as table {table}",
    ))  # fmt: skip


def maintain(random: Random, table: str) -> str:
    """What cannot run inside a transaction. VACUUM FULL of a mapped catalog writes the relation map."""
    return random.choice((
        f"vacuum {table}",
        f"vacuum (freeze) {table}",
        f"vacuum (full) {table}",
        f"vacuum (analyze) {table}",
        "vacuum (skip_locked)",
        f"vacuum (full) {random.choice(('pg_class', 'pg_type', 'pg_shdescription'))}",
        f"create index concurrently if not exists {table}_concurrent on {table} (n)",
        "checkpoint",
    ))  # fmt: skip


def subtransactions(random: Random, table: str | None, count: int) -> str:
    """EXCEPTION blocks, of which some fail. Without a table they fill a temporary one; then, or unlogged, they write no WAL."""
    setup = "" if table else "create temp table if not exists scratch (id int primary key, n int) on commit drop; "
    table = table or "scratch"
    failure = random.choice(("", "", "if i % 7 = 3 then raise data_exception; end if; "))
    insert = f"insert into {table} (id, n) values (i, 0) on conflict (id) do update set n = {table}.n + 1; "
    block = f"begin {insert}{failure}exception when data_exception then null; end;"
    return f"do $$ begin {setup}for i in 1..{count} loop {block} end loop; end $$"


def temporary_table(random: Random) -> str:
    """One that lives as long as its session."""
    rows = f"insert into kept select generate_series(1, {random.choice((1, 500))})"
    return f"create temp table if not exists kept (id int); {rows}; select count(*) from kept"


def use_xids(count: int) -> str:
    """As many empty transactions."""
    return f"do $$ begin for i in 1..{count} loop perform pg_current_xact_id(); commit; end loop; end $$"


def approach_xid(multiple: int, gap: int) -> str:
    """Empty transactions until the next xid is ``gap`` below a multiple."""
    return f"do $$ begin while (txid_current() + {gap + 1}) % {multiple} <> 0 loop commit; end loop; end $$"


def next_value(random: Random, sequence: str) -> str:
    """Fewer or more values than one WAL record covers."""
    return f"select max(nextval('{sequence}')) from generate_series(1, {random.choice((1, 1, 5, 40))})"


def change_sequence(random: Random, sequence: str) -> str:
    """Outside of transactions only: the test sets sequences after a recovery, and a prepared lock would block that."""
    return random.choice((
        f"select setval('{sequence}', {random.randint(1, 5000)})",
        f"alter sequence {sequence} restart with {random.randint(1, 5000)}",
        f"alter sequence {sequence} set {random.choice(('logged', 'logged', 'unlogged'))}",
        f"drop sequence {sequence}; create sequence {sequence}",
    ))  # fmt: skip


def change_role(random: Random, role: str, table: str) -> str:
    """Attributes, settings, membership and privileges."""
    return random.choice((
        f"alter role {role} {random.choice(('login', 'nologin', 'createdb', 'noinherit', 'connection limit 7'))}",
        f"alter role {role} set work_mem = '{random.randint(1, 9)}MB'",
        f"grant pg_monitor to {role}",
        f"grant {role} to {random.choice([other for other in ROLES if other != role])}",
        f"grant select on {table} to {role}",
        f"alter table {table} owner to {role}",
    ))  # fmt: skip


def alter_system(random: Random) -> str:
    """ALTER SYSTEM SET or RESET."""
    name = random.choice(sorted(_SYSTEM_SETTINGS))
    if random.random() < 0.25:
        return f"alter system reset {random.choice((name, name, 'all'))}"
    return f"alter system set {name} = {random.choice(_SYSTEM_SETTINGS[name])}"


def remote_lsn(random: Random) -> str:
    """A position of a replication origin. It may lie before the last one."""
    return f"'{random.randint(0, 2):X}/{random.randint(1, 0xFFFFFF):X}'"
