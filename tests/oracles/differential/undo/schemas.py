"""Random tables, and the statements of mistakes, of an application and of later migrations."""

import itertools
from dataclasses import dataclass, field

TYPES = """
create domain positive as int check (value > 0); create type pair as (n int, s text); create type mood as enum ('a', 'A', 'b');
create domain feeling as mood; create function to_mood(text) returns mood language sql as $$select 'b'::public.mood$$;
create cast (text as mood) with function to_mood(text) as assignment;
create function stamp() returns trigger language plpgsql as 'begin new.stamp := coalesce(old.stamp, 0) + 1; return new; end';
create table ddl_log (tag text); create sequence counter start 500; select nextval('counter');
create table pairs (a int, b int, primary key (a, b)); insert into pairs select g / 2, g % 2 from generate_series(0, 61) g;
create function log_ddl() returns event_trigger language plpgsql as 'begin insert into public.ddl_log values (tg_tag); end';
"""
#: Postgres prefers these to its own polymorphic functions, wherever they are in the search path.
TYPES += "".join(
    f"create function {signature} returns int language plpgsql as $$begin raise 'a call of the user''s function'; end$$;"
    for signature in (
        "cardinality(int[])",
        "unnest(text[])",
        "to_json(text[])",
        "num_nulls(int)",
        "hashtextextended(text, int)",
    )
)
TYPES += "create collation loose (provider = icu, locale = 'und-u-ks-level2', deterministic = false);"
#: For each type, SQL that gives different values for different numbers.
VALUES = {
    "int": "{}",
    "positive": "{}",
    "numeric": "{} / 8.0",
    "float8": "{} / 3.0::float8",
    "money": "({} / 100.0)::money",
    "text": "E'it''s \\\\ \\n ä $undo$ %s ' || {}",
    "text collate loose": "translate(({})::bit(24)::text, '01', 'aA')",
    "char(12)": "{} || ' '",
    "bytea": "int4send({})",
    "json": """('{{ "n":  ' || {} || '}}')::json""",
    "jsonb": "to_jsonb({} || '')",
    "xml": """('<?xml version="1.0" encoding="UTF-8"?><a>' || {} || '</a>')::xml""",
    "tsquery": "('a:*B & (!b' || {} || ' & c <2> (d | e))')::tsquery",
    "text[]": "array[{} || '', null, 'NULL']",
    "pair": "row({}, null)::pair",
    "point": "point({}, 0.1)",
    "interval": "make_interval(days => -{}, secs => 1.5)",
    "timestamptz": "'2020-02-03 04:05:06Z'::timestamptz + {} * interval '1 day 1 microsecond'",
    "int4range": "int4range(3 * {0}, 3 * {0} + 2)",
    "aclitem[]": "array_fill(makeaclitem(0, 'pg_monitor'::regrole, 'SELECT', false), array[1], array[{}])",
    "feeling": "(enum_range(null::mood))[{} % 3 + 1]",
}
_FEW_VALUES, _SORTABLE = ("feeling",), ("int", "positive", "numeric", "text", "char(12)", "bytea", "timestamptz")
_ACTIONS = ("no action", "restrict", "cascade", "set null", "no action deferrable initially deferred")
ROWS = 30


@dataclass
class Table:
    name: str
    columns: dict[str, str]  #: the types of those with random values
    kind: str
    parent: str = ""
    has_stamp: bool = False
    ddl: list[str] = field(default_factory=list)

    def value(self, column, number):
        return VALUES[self.columns[column]].format(f"({number})")

    def insert(self, ids, number, parent):
        values = "".join(f", {self.value(column, number)}" for column in self.columns)
        names = "".join(f", {column}" for column in self.columns)
        return f"insert into {self.name} (id, part, parent{names}) select g, g % 2, {parent}{values} from {ids} g"


class Generator:
    def __init__(self, choose):
        self._choose, self._numbers, self.tables = choose, itertools.count(1000, 1000), []
        for number in range(choose.randint(2, 3)):
            self.tables.append(self._table(f"t{number}"))

    def _table(self, name):
        choose = self._choose
        kind = choose.choice(["plain", "plain", "plain", "partitioned", "inherited", "keyless"])
        table = Table(name, {f"v{at}": one for at, one in enumerate(choose.sample(sorted(VALUES), 4))}, kind)
        parts = ["id int not null", "part int not null", "parent int", "hits int not null default 0", "stamp int"]
        parts += (f"{column} {one}" for column, one in table.columns.items())
        parts += {"keyless": [], "partitioned": ["primary key (id, part)"]}.get(kind, ["primary key (id)"])
        parts += ["twice bigint generated always as (2 * id + coalesce(parent, 0)) stored"] * (
            kind == "plain" and choose.random() < 0.2
        )
        parts += (f"filler{at} uuid default md5('{at}')::uuid" for at in range(choose.choice([0, 0, 0, 0, 0, 50, 260])))
        parents = [one.name for one in self.tables if one.kind == "plain"] + [name] * (kind == "plain")
        if parents and not any("twice" in part for part in parts) and choose.random() < 0.8:
            table.parent, action = choose.choice(parents), choose.choice(_ACTIONS)
            parts.append(f"foreign key (parent) references {table.parent} on update cascade on delete {action}")
        for column, one in table.columns.items():
            if kind == "plain" and one in _SORTABLE and choose.random() < 0.4:
                parts.append(f"unique ({column}) {choose.choice(['', '', 'deferrable'])}")
            if kind == "plain" and "loose" in one:
                table.ddl.append(f'create unique index on {name} ({column} collate "C")')
            if kind == "plain" and one == "int4range":
                parts.append(f"exclude using gist ({column} with &&)")
        table.ddl.insert(0, f"create table {name} ({', '.join(parts)})" + " partition by list (part)" * (kind == "partitioned"))
        if kind == "partitioned":
            table.ddl += (f"create table {name}_{part} partition of {name} for values in ({part})" for part in (0, 1))
        table.ddl.append(table.insert(f"generate_series(1, {ROWS})", "g", "nullif(g / 3, 0)"))
        table.ddl.append(f"create table archive{name} (serial serial primary key, like {name})")
        if kind == "inherited":
            table.ddl.append(f"create table {name}_child (primary key (id)) inherits ({name})")
            table.ddl.append(
                f"with moved as (delete from {name} where id % 2 = 0 returning *) insert into {name}_child table moved"
            )
        if kind == "plain" and choose.random() < 0.25:
            table.has_stamp = True
            table.ddl.append(
                f"create trigger stamp before update of v0, v1, v2, v3 on {name} for each row execute function stamp()"
            )
        return table

    def schema(self):
        audit = "create event trigger log_ddl on ddl_command_end execute function log_ddl()"
        return [TYPES, *(line for table in self.tables for line in table.ddl), audit]

    def mistake(self):
        """Its kind, and its SQL."""
        choose, table, fresh = self._choose, self._choose.choice(self.tables), next(self._numbers)
        name, column = table.name, choose.choice(sorted(table.columns))
        where = choose.choice(["true", f"id % 3 = {choose.randrange(3)}", f"id > {choose.randrange(ROWS)}"])
        kinds = {
            "update": f"update {name} set {column} = {table.value(column, f'id + {fresh}')} where {where}",
            "erase": f"update {name} set {column} = null where {where}",
            "adopt": f"update {name} set parent = {choose.randint(1, ROWS)} where {where}",
            "delete": f"delete from {name} where {where}",
            "insert": table.insert(f"generate_series({fresh}, {fresh + 4})", "g", choose.randint(1, ROWS)),
            "rekey": f"update {name} set id = id + {100 * fresh} where {where} and id <= {ROWS}",
            "move": f"update {name} set part = 1 - part where {where}",
            "reload": f"delete from {name}; "
            + table.insert(f"generate_series({fresh + 1}, {fresh + ROWS})", f"g - {fresh}", "null"),
            "truncate": f"truncate {name} cascade; alter sequence counter restart with 1",
            "archive": f"with moved as (delete from {name} where {where} returning *)"
            f" insert into archive{name} select nextval('archive{name}_serial_seq'), * from moved",
            # An even ID stays even, because the judge takes a table and its inheritance child for one.
            "swap": f"update {name} set id = -id where id <= {ROWS};"
            f" update {name} set id = {ROWS} + id + 2 * (id % 2 = 0)::int where id < 0",
        }
        (kind,) = choose.choices(list(kinds), [8, 3, 2, 4, 2, 1, 1, 1, 2, 4, 2])
        return kind, kinds[kind]

    def write(self, ids):
        """Of the application. It writes no value twice, so a value that a mistake wrote cannot come back."""
        choose, fresh = self._choose, next(self._numbers)
        table = choose.choice(self.tables)
        own, column = choose.choice(ids[table.name] or [1]), choose.choice(sorted(table.columns))
        kind = "insert" if table.kind == "keyless" else choose.choices(["update", "insert", "reuse", "delete"], [6, 1, 3, 1])[0]
        if kind == "update" and table.columns[column] not in _FEW_VALUES:
            return f"update {table.name} set {column} = {table.value(column, fresh)} where id = {own}"
        if kind == "delete":
            return f"delete from {table.name} where id = {own}"
        free = sorted(set(range(1, ROWS + 1)).difference(ids[table.name])) if table.kind == "plain" and kind == "reuse" else []
        parent = choose.choice(ids.get(table.parent) or ["null"])
        number = choose.randint(1, ROWS) if kind == "reuse" and not free else fresh  # maybe a unique value of a deleted row
        return table.insert(f"generate_series({(new := choose.choice(free or [fresh]))}, {new})", number, parent)

    def migration(self):
        choose = self._choose
        table, column = choose.choice(self.tables), choose.choice(["v0", "v1", "v2", "v3"])
        changes = [
            "add newer int",
            "add required int not null default 7",
            f"rename {column} to renamed",
            f"drop {column} cascade" if table.kind != "keyless" and not table.has_stamp else "add other text",
            f"add check (id <> {choose.randint(1, ROWS)}) not valid",
            f"alter {column} set not null",
            f"add unique ({column})",
            "add foreign key (parent, part) references pairs match full not valid",
        ]
        name, kind = table.name, table.columns[column]
        rekey = f"drop constraint {name}_pkey cascade"
        changes += [
            "add computed bigint generated always as (part + 1) stored",
            f"alter {column} set default {table.value(column, 5)}",
            "alter hits type bigint",
            "alter id type bigint",
            f"alter {column} type {kind} using {table.value(column, f'id + {next(self._numbers)}')}",
            rekey,
            f"{rekey}, add primary key (part, id)",
            f"{rekey}, add tenant int not null default 1, add primary key (tenant, id)",
            f"{rekey}, add unique (id)",
            "enable row level security",
            "replica identity full",
            f"set unlogged; alter table {name} set logged",
            f"rename to away; alter table away rename to {name}",
            f"rename constraint {name}_pkey to identifies",
            f"detach partition {name}_0; alter table {name} attach partition {name}_0 for values in (0)",
        ]
        others = [
            f"vacuum full {name}",
            f"create publication everything for table {name}",
            f"create index on {name} (part, id); create view seen as select id from {name}",
            f"create trigger later before insert on {name} for each row execute function stamp()",
            "alter type mood add value 'c'",
            "alter type pair rename to couple",
            "alter domain positive add check (value <> 3) not valid",
        ]
        if table.kind != "keyless" and not table.has_stamp:
            copying = f"alter table {name} add copied {kind}; update {name} set copied = {column}; alter table {name}"
            takes_name = f"alter table {name} rename copied to {column}"
            others += [
                f"{copying} drop {column} cascade; {takes_name}",
                f"{copying} rename {column} to former; {takes_name}",
            ] * 2
            others += [f"alter table {name} add copied int; update {name} set copied = id"] * 2
        if table.kind in ("plain", "keyless") and not any(one.parent == name for one in self.tables):
            stored = ", ".join(["id", "part", "parent", "hits", "stamp", *table.columns])
            replacing = (
                f"create table next (like {name} including all); insert into next ({stored}) select {stored} from {name};"
                f" alter table {name} rename to retired; alter table next rename to {name}"
            )
            others += [f"{replacing}; drop table retired", *[replacing] * (not table.parent)] * 2
        return choose.choice([*(f"alter table {name} {change}" for change in changes), *others])
