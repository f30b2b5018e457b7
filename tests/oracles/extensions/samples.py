"""For each extension: what an application might store, a query of it, and the answer.

Indexes are made before their rows, so that they grow by inserts.
"""

from typing import NamedTuple


class Sample(NamedTuple):
    setup: str
    query: str
    answer: str


def _table(column, value, index="", rows=3000):
    created = f"create table t (id int primary key, v {column});" + (f" create index on t using {index};" if index else "")
    return f"{created} insert into t select g, {value} from generate_series(1, {rows}) g"


_NUMBERS = _table("int", "g % 100")
SAMPLES = {
    "first_last_agg": Sample(_NUMBERS, "select last(v order by id desc) from t", "1"),
    "hll": Sample(
        _table("hll", "hll_add(hll_empty(), hll_hash_integer(g % 50))"),
        "select hll_cardinality(hll_union_agg(v)) from t",
        "50",
    ),
    "hypopg": Sample(_NUMBERS, "select count(*) from hypopg_create_index('create index on t (v)')", "1"),
    "icu_ext": Sample(_NUMBERS, "select icu_number_spellout(v, 'en') from t where id = 42", "forty-two"),
    "ip4r": Sample(
        _table("ip4r", "ip4r((g * 256)::bigint::ip4, (g * 256 + 255)::bigint::ip4)", "gist (v)"),
        "select id from t where v >>= '0.0.7.1'::ip4",
        "7",
    ),
    "jsquery": Sample(
        _table("jsonb", "jsonb_build_object('n', g)", "gin (v jsonb_path_value_ops)"),
        "select count(*) from t where v @@ 'n < 11'::jsquery",
        "10",
    ),
    "pg_cron": Sample("select cron.schedule('nightly', '0 3 1 1 *', 'select 1')", "select jobname from cron.job", "nightly"),
    "pg_hint_plan": Sample(
        _NUMBERS + "; insert into hint_plan.hints (query_id, application_name, hints) values (1, '', 'SeqScan(t)')",
        "select hints from hint_plan.hints",
        "SeqScan(t)",
    ),
    "pg_partman": Sample(
        "create table t (id bigint not null) partition by range (id); select create_parent('public.t', 'id', '100');"
        " insert into t select generate_series(1, 450)",
        "select count(*) from t_p400",
        "51",
    ),
    "pg_rational": Sample(_table("rational", "(g, 3)::ratt::rational", "btree (v)"), "select id from t where v = '2/1'", "6"),
    "pg_repack": Sample(_NUMBERS, "select count(*) from t where id > 10", "2990"),
    "pgaudit": Sample(_NUMBERS, "select count(*) from t", "3000"),
    "postgis": Sample(
        _table("geometry", "st_point(g, g)", "gist (v)"), "select id from t order by v <-> st_point(7.2, 7) limit 1", "7"
    ),
    "prefix": Sample(
        _table("prefix_range", "(g + 10000)::text", "gist (v)"), "select id from t where v @> '1004299'::text", "42"
    ),
    "roaringbitmap": Sample(
        _table("roaringbitmap", "rb_build(array[g, g + 1])"), "select rb_or_cardinality_agg(v) from t", "3001"
    ),
    "rum": Sample(
        _table("tsvector", "to_tsvector('simple', 'all w' || g % 10 || ' ' || md5(g::text))", "rum (v)", 6000),
        "select count(*) from t where v @@ 'all & w3'",
        "600",
    ),
    "semver": Sample(
        _table("semver", "('1.' || g || '.0')::semver", "btree (v)"), "select count(*) from t where v < '1.11.0'", "10"
    ),
    "tdigest": Sample(
        "create table t as select tdigest(g::float8, 100) v from generate_series(1, 3000) g",
        "select tdigest_count(v) from t",
        "3000",
    ),
    "timescaledb": Sample(
        "create table t (at timestamptz not null, v int); select create_hypertable('t', 'at');"
        " insert into t select timestamptz '2020-01-01' + g * interval '1 hour', g from generate_series(1, 3000) g",
        "select count(distinct time_bucket('1 day', at)) from t where at >= '2020-01-02Z' and at < '2020-03-02Z'",
        "60",
    ),
    "vector": Sample(
        _table("vector(2)", "array[g, g]", "hnsw (v vector_l2_ops)", 1000),
        "select id from t order by v <-> '[7.2, 7]' limit 1",
        "7",
    ),
}
