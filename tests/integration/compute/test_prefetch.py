"""Reading rows early changes no answer, error, notice or lock. The oracle is the same statement without it."""

import psycopg
import pytest

from neon_services.compute.datadir.block_map import MAP_FILE, read_cache_state
from tests.harness.profile import MAY_LACK_JIT
from tests.integration.compute.support import make as make

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

SETUP = """
create table t (id int primary key, name text unique, n int, pad text) with (fillfactor = 10);
insert into t select g, md5(g::text), g % 50, repeat('x', 600) from generate_series(1, 8000) g;
create index on t (n desc, id); create index with_posting_lists on t ((length(pad) + id / 4));
create table k as select g, 0 as gone, nullif(g * 7919 % 8100, 7919) as i from generate_series(1, 300) g;
alter table k drop gone, add later int default 7;
create function loud(n int) returns int immutable language plpgsql as $$begin raise notice '%', n; return n; end$$;
create function lock_next(int) returns int language sql as 'select 1 from k where g = $1 + 1 for update';
create table words as select unnest('{1,oops,7}'::text[]) word;
create table collated as select 'a' collate "C" c, 'b' collate "POSIX" posix;
create domain checked as int check (loud(value) > 0)"""
JOIN = "k join t on id = i"
#: With whether it must save round trips.
STATEMENTS = {
    f"select g, later, name from {JOIN}": True,
    "select k, id from k left join t on name = md5(i::text)": False,
    "select g, name from k join t on n = i % 50 and id = i::int8": False,
    "select g, name from k join t on id = i::int8 where g > 2 and later in (7, 8) or i is null": True,
    "select id from (select md5(loud(i)::text) hash from k order by g) k left join t on name = hash": True,
    "select loud(-n) from unnest(array(select loud(i) from k)) i join t on id = i": True,
    "select loud(-n) from (select i, x from k, unnest(array[loud(g)]) x offset 0) k join t on id = i": False,
    "select loud(-n) from (select i from k, collated where g < 60 or c < posix offset 0) k join t on id = i": False,
    "select g from k where not exists (select from t where id = i and pad <> '')": True,
    f"select u.name from {JOIN} join t u on u.id = 8000 - t.id": False,
    f"select u.name from {JOIN} join t u on u.name = t.name": True,
    f"select (select sum(n) from {JOIN} where g % 3 = x) from generate_series(0, 2) x": False,
    f"select (select min(n) from (select n from {JOIN} where g > x limit 40) y) from generate_series(0, 200, 90) x": False,
    "select name from t where id = any (array(select i from k)) order by id desc": True,
    f"select name from {JOIN} where 1 / (g - 60) < 5 limit 55": False,
    f"select name from {JOIN} where 1 / (g - 60) < 5": False,
    f"select sqrt(55 - g + 0 * n) from {JOIN} where 1 / (g - 60) < 5": False,
    "select loud(g), sqrt(55 - g + 0 * n) from k join t on id = i + 1 / (g - 60)": False,
    f"select loud(-n) from {JOIN} where loud(g) > 0": False,
    f"select loud(-n) from {JOIN} where cardinality(('{{' || g || '}}')::checked[]) > 0": False,
    "insert into t select -g, md5('n' || g), 0, to_timestamp(g) from k"
    " returning pad, set_config('timezone', (id % 9)::text, true)": False,
    "select g, count(pad) from k join t on length(pad) + id / 4 = i group by 1 order by 1": False,
    "select name from k join t on id = loud(i)": False,
    f"select name from {JOIN} for update limit 40": False,
    "select name from k join t on id = case g when 60 then (select max(word::int) from words) else i end": False,
    "select from k, lateral (select n from t where id = case g % 9 when 0 then (select loud(g)) else i end offset 0) x": False,
    "select loud(-n), z from (select i, case g when 60 then (select loud(count(*)::int) from words) end z from k offset 0) k"
    " join t on id = i": False,
    f"select name from {JOIN} where g > (select count(*) from words)": True,
    f"select 1 / (g - 59 + 0 * n) from {JOIN} where (case g when 60 then 'a b' else 'a' end)::tsquery is not null": False,
    f"select k.xmax = pg_current_xact_id()::xid, lock_next(g + 0 * n) from {JOIN}": False,
    "update t set n = -g from k where id = i returning g, name": True,
    "insert into t select i, g, g from k where i > 0 on conflict (id) do update set n = -1 returning name": False,
    "insert into t select i, null, g from k where i > 0 on conflict (id) do update set n = -1 returning name": True,
    "insert into t select case g when 55 then 1 else -g end, md5('n' || g), 1 / (g - 60) from k": False,
    f"declare c scroll cursor for select name from {JOIN}; move all c; move backward 90 c; fetch 9 c": False,
}


def outcome(compute, statement, prefetch):
    """What a client can see, and the round trips."""
    with compute.connect() as session, session.transaction(force_rollback=True):
        seen = []
        session.add_notice_handler(lambda notice: seen.append(notice.message_primary))
        session.execute(f"set neon.prefetch = {prefetch}; set join_collapse_limit = 1")
        before = read_cache_state(compute.pgdata / MAP_FILE).round_trips
        try:
            cursor = session.execute(statement)
            while cursor.nextset():
                pass
            seen.append(cursor.fetchall())
        except (psycopg.DataError, psycopg.IntegrityError, psycopg.errors.IndeterminateCollation) as error:
            seen.append(str(error))
        trips = read_cache_state(compute.pgdata / MAP_FILE).round_trips - before
        if "for update" in statement:
            seen.append(session.execute("select count(*) from t where xmax = pg_current_xact_id()::xid").fetchall())
    return seen, trips


def test_nothing_changes_but_the_round_trips(make):
    plans = {f"enable_{kind}": "off" for kind in ("hashjoin", "mergejoin", "bitmapscan", "material")}
    compute = make(jit="off", max_parallel_workers_per_gather="0", **plans)
    compute.query(SETUP)
    compute.query("vacuum analyze")
    differences = {}
    for statement, saves in STATEMENTS.items():
        compute.kill_everything()
        compute.start()
        (ours, trips), (expected, _) = (outcome(compute, statement, prefetch) for prefetch in ("on", "off"))
        if ours != expected or (saves and trips > 60):
            differences[statement] = trips, str(ours)[-200:], str(expected)[-200:]
    assert differences == {}


def test_nothing_changes_with_the_defaults_of_postgres(make):
    """The disabled plans make the estimated costs so high that Postgres compiles the statements."""
    plans = {f"enable_{kind}": "off" for kind in ("hashjoin", "mergejoin", "bitmapscan", "material", "seqscan")}
    compute = make(autovacuum="on", **plans)
    compute.query(SETUP)
    compute.query("vacuum analyze")
    assert MAY_LACK_JIT or "JIT:" in str(compute.query(f"explain select name from {JOIN}"))
    differences = {}
    for statement in STATEMENTS:
        compute.kill_everything()
        compute.start()
        (ours, _), (expected, _) = (outcome(compute, statement, prefetch) for prefetch in ("on", "off"))
        if ours != expected:
            differences[statement] = str(ours)[-200:], str(expected)[-200:]
    assert differences == {}


def test_a_query_may_run_while_an_insert_opens_its_indexes(make):
    """Postgres evaluates the predicate's function then, and the planner of its query reads an index."""
    compute = make()
    compute.query(
        """create table limits (id int primary key, n int unique);
        insert into limits select g, g from generate_series(1, 5000) g;
        create function lowest(int) returns int immutable language plpgsql
            as 'begin return (select min(id) from public.limits where n >= $1); end';
        create table filled (id int primary key, n int); create index on filled (id) where n >= lowest(4990); analyze limits"""
    )
    compute.kill_everything()
    compute.start()
    assert compute.query("insert into filled select g, g from generate_series(1, 3) g returning id") == [(1,), (2,), (3,)]


@pytest.mark.parametrize(
    "query",
    [
        "select count(name) from documents join t on id = (body->>'id')::int",
        "select count(name || wide) from (select i, repeat('x', 2000000) wide from k offset 0) k join t on id = i",
    ],
    ids=["large keys", "large rows"],
)
def test_reading_early_needs_little_memory(make, query):
    compute = make(jit="off", work_mem="1GB", **{f"enable_{kind}": "off" for kind in ("hashjoin", "mergejoin", "memoize")})
    compute.query(SETUP)
    compute.query(
        "create table documents (body jsonb);"
        "insert into documents select jsonb_build_object('id', i, 'text', repeat('x', 2000000)) from k limit 100; analyze"
    )
    peak = r"select substring(pg_read_file('/proc/self/status') from 'VmHWM:\s*(\d+)')::int / 1024"
    compute.kill_everything()
    compute.start()
    ([[(early_mb,)]], _), ([[(plain_mb,)]], _) = (outcome(compute, f"{query}; {peak}", on) for on in ("on", "off"))
    assert early_mb < plain_mb + 20
