-- A value that must not be copied, in every kind of column. marked.rules says what replaces it.
create schema marked;
set search_path = marked, public;
set session_replication_role = replica;
create table rules (relation regclass, name name, expression text);

-- The regression tests' own columns of text, unless something other than a view depends on them.
insert into rules
select attrelid, attname, format($$'masked ' || length(%I)$$, attname) from (
    select attrelid, attname, relkind, bool_and(
        atttypid = 'text'::regtype and attgenerated = '' and relpersistence = 'p' and not exists (
            select from pg_depend
            where (refclassid, refobjid, refobjsubid) = (c.tableoid, c.oid, attnum) and classid <> 'pg_rewrite'::regclass
                or (classid, objid, objsubid) = (c.tableoid, c.oid, attnum))
    ) over (partition by attname, case when c.oid not in (select unnest(array[inhrelid, inhparent]) from pg_inherits) then c.oid end)
    from pg_class c join pg_attribute on attrelid = c.oid and attnum > 0 and not attisdropped
    where c.oid >= 16384 and relkind in ('r', 'p') and relnamespace <> 'marked'::regnamespace
) as columns (attrelid, attname, relkind, is_free) where is_free and relkind = 'r';
select format($$update only %s set %I = 'MARKER' || %2$I$$, relation, name) from rules \gexec

-- Each kind of type, in a table of its own. Types of fewer than six bytes are in arrays, so that their bytes are rare.
create type mood as enum ('sad', 'calm', 'glad');
create type pair as (n bigint, t text);
create domain code as text not null check (value <> '');
create temp table types (number serial, type text, marker text, replacement text);
insert into types (type, marker, replacement) values
    ('bigint', '7399593858020254331', '1'), ('float8', '0.7399593858020254', '0.1'), ('numeric', '7399593858020254.331', '1.50'),
    ('money', '73995938580202.54', '1'), ('int[]', '{731059,385802}', '{}'), ('smallint[]', '{7310,5938,5802}', '{1}'),
    ('float4[]', '{731.059,385.802}', '{NaN}'), ('date[]', '{1731-05-09,3858-02-02}', '{2000-02-01}'),
    ('bool[]', '{t,f,t,t,f,f,t,t,t,f,t}', '{f}'), ('oid[]', '{731059,385802}', '{1}'), ('mood[]', '{glad,sad,glad,calm}', '{sad}'),
    ('varchar(20)', 'a73105938', 'a'), ('char(12)', 'b73105938', 'b'), ('name', 'c73105938', 'c'), ('code', 'd73105938', 'd'),
    ('text collate "C"', 'e73105938', e'\\N\t\n'), ('bytea', '\x7399593858020254', '\x00'), ('varbit', repeat('1101001', 9), '1'),
    ('timestamp', '1731-05-09 03:08:58.020254', 'infinity'), ('timestamptz', '1931-05-09 03:08:58.020254+00', '2000-02-01 10:00'),
    ('time', '07:31:05.938580', '01:00'), ('timetz', '07:31:05.938581+02', '01:00+09'),
    ('interval', '731 days 05:09:38.580202', '-1 days +02:00'), ('uuid', '73105938-5802-0254-3317-310593858020', repeat('0', 32)),
    ('inet', '2001:db8:7310:5938::5802', '::1'), ('macaddr8', '73:10:59:38:58:02:02:55', '00:00:00:00:00:00:00:01'),
    ('json', '{"f73105938": 1}', '{}'), ('jsonb', '{"g73105938": [7310]}', 'null'), ('jsonpath', '$.h73105938', '$'),
    ('xml', '<i73105938/>', '<a/>'), ('tsvector', 'j73105938:7', 'a'), ('tsquery', 'k73105938', 'a'),
    ('point', '(731.059,385.802)', '(0,0)'), ('polygon', '((731.05,9),(385.8,2),(0.2,54))', '((0,0))'),
    ('int8range', '[7310593858,7310593859)', 'empty'), ('nummultirange', '{[7310.5938,58020.254]}', '{}'),
    ('pair', '(7310593858,l73105938)', '(1,)'), ('pair[]', '{"(7310593858,m73105938)"}', '{}'), ('text[]', '{{n73105938},{b}}', '{a}'),
    ('pg_lsn', '73105938/58020254', '0/1'), ('tid', '(731059385,8020)', '(0,1)'), ('city_budget', '7310,5938,5802,254', '1,2,3,4');
select format('create table type_%s (v %s)', number, type), format('insert into type_%s values (%L)', number, marker) from types \gexec
insert into rules select format('type_%s', number)::regclass, 'v', quote_literal(replacement) from types;

-- Each place where a value of a column is kept.
create table places (
    id bigint generated always as identity (start 1) primary key,
    indexed text unique,
    compressed text,
    external text,
    dropped text,
    computed text generated always as (indexed || '!') stored
);
alter table places alter external set storage external;
alter table places alter id restart 7399593858020254000;
insert into places (indexed, compressed, external, dropped)
    select 'MARKER' || n, repeat('MARKER', 2000), repeat('MARKER', 2000), 'MARKER' from generate_series(1, 20) n;
delete from places where indexed > 'MARKER5';
alter table places drop dropped, add missing text default 'MARKER';
alter table places alter missing drop default;
create index on places using hash (indexed);
create index on places using brin (indexed);
create index on places using spgist (indexed);
create index on places using gin ((array[indexed]));
create index on places (id) include (missing);
create statistics of_places (mcv) on indexed, missing from places;
create materialized view of_rows as select indexed, computed from places;
create table typed of pair;
insert into typed values (1, 'MARKER');
create table parted (k text) partition by range (k);
create table parted_low partition of parted for values from ('A') to ('Z');
create table parted_rest partition of parted default;
insert into parted values ('MARKER');
create table parent (v text);
create table child () inherits (parent);
insert into child values ('MARKER');
create unlogged table unlogged as select 'MARKER' as v;
select lo_from_bytea(0, 'MARKER');
analyze places, parted, parent;
insert into rules values
    ('places', 'id', 'id % 1000'), ('places', 'indexed', 'md5(indexed)'), ('places', 'compressed', 'length(compressed)'),
    ('places', 'external', 'null'), ('places', 'missing', 'length(missing)'), ('typed', 't', 'null'), ('parted', 'k', '1'),
    ('parent', 'v', 'length(v)');
