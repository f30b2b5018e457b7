-- What only a superuser can define, and stock pg_restore takes.
create schema privileged;
set search_path = privileged;
create role privileged_user;
create type mood as enum ('sad', 'glad');
create function with_default(mood, mood default 'glad') returns bool language internal immutable as 'enum_eq';
create function leakproof_body(m mood) returns bool leakproof return m = 'sad';
create aggregate mean(numeric) (stype = internal, sfunc = numeric_avg_accum, finalfunc = numeric_avg);

-- Closed to PUBLIC, and used by a table.
create function closed(text) returns int language internal immutable strict as 'textlen';
create function closed_trigger() returns trigger language internal as 'suppress_redundant_updates_trigger';
create function closed_step(int, int) returns int language internal immutable strict as 'int4pl';
create aggregate closed_sum(int) (stype = int, sfunc = closed_step, initcond = '0');
revoke execute on function closed, closed_trigger, closed_step from public;
grant execute on function closed to privileged_user;
create table guarded (t text check (closed(t) > 0), n int generated always as (closed(t)) stored);
create index on guarded (closed(t)) where closed('constant') > 0;
create trigger quiet before update on guarded for each row execute function closed_trigger();
insert into guarded values ('kept');

-- Partitions that differ from their root.
create table root (k int, g int, v text) partition by list (k);
create table own_generated (k int, g int generated always as (k * 2) stored, v text);
alter table root attach partition own_generated for values in (1);
insert into own_generated (k, v) values (1, 'kept');
create table root2 (k int, g int generated always as (k * 2) stored) partition by list (k);
create table leaf2 partition of root2 default;
insert into root2 values (4);
create table only_generated (g int generated always as (1) stored);
insert into only_generated default values;
create materialized view of_superuser as select rolname from pg_authid where oid = 10;
create table with_xml (x xml, r regclass, m money, a aclitem, nan float8);
insert into with_xml values ('text <b/>', 'guarded', 1.5, 'privileged_user=r/privileged_user', 'nan');
create function setting_role() returns int language sql set role = privileged_user as 'select 1';
create function setting_super() returns int language sql set log_statement = 'all' as 'select 1';
create function setting_custom(m mood default 'sad') returns int language sql set app.x = 'all' as 'select 1';
create unlogged sequence unlogged_seq;
create foreign data wrapper w; create server s foreign data wrapper w;
create foreign table far partition of root for values in (2) server s;
create view v with (security_barrier) as select * from root;
create materialized view through_partition as select * from root where k = 1;

-- Checks and indexes that depend on the database's settings, and settings that would change values on their way.
create text search configuration words (copy = german);
alter database regression set default_text_search_config = 'privileged.words';
alter database regression set timezone = 'Asia/Tokyo';
alter database regression set app.least = '3';
alter database regression set datestyle = 'SQL, DMY';
alter database regression set intervalstyle = 'sql_standard';
alter database regression set extra_float_digits = -5;
alter database regression set xmloption = 'document';
set timezone = 'Asia/Tokyo';
set app.least = '3';
create function day_of(timestamptz) returns date immutable return $1::date;
create table local_days (
    at timestamptz check (at::date = '2024-03-01'),
    n int check (n >= current_setting('app.least')::int),
    day date generated always as (day_of(at)) stored
);
insert into local_days values ('2024-03-01 08:00', 3);
create materialized view stems as select to_tsvector('Häuser'), at::text from local_days;
create table zero (n int);
insert into zero values (0);
create statistics failing on (1 / n) from zero;
