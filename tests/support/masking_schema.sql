-- An owner's database. Every value that must not be copied contains MARKER, and no definition does.
create role reader login password 'of the parent' in role pg_read_all_data;
alter role reader set work_mem = '5MB';
create extension citext;
create extension postgres_fdw;
create extension pg_cron;
select cron.schedule('0 0 1 1 *', $$select 'MARKER'$$);

-- Fails when it runs with more rights than an owner's, or can get them.
create function assert_unprivileged() returns boolean language plpgsql as $$
begin
    if exists (select from pg_roles where rolsuper and (pg_has_role(oid, 'member') or pg_has_role(session_user, oid, 'member'))) then
        raise exception using errcode = 'invalid_role_specification';
    end if;
    return true;
end $$;
create function checked(anyelement) returns anyelement immutable language plpgsql
    as 'begin perform public.assert_unprivileged(); return $1; end';
revoke execute on function checked from public;
create domain positive as int check (checked(value) > 0);
create type mood as enum ('sad', 'glad');
create type span as range (subtype = float8);
create type pair as (a positive, b mood);
create function total(positive[] default '{1}') returns int return cardinality($1);
create function joined(positive[], positive[]) returns positive[] return $1 || $2;
create aggregate gather(positive[]) (sfunc = joined, stype = positive[], initcond = '{1}');
create operator === (function = int4eq, leftarg = int, rightarg = int);
create collation plain (locale = 'C');
create text search configuration words (copy = english);

create table users (
    id int generated always as identity primary key,
    dropped text,
    email citext not null unique,
    shout text generated always as (upper(checked(email::text))) stored,
    name text check (checked(name) <> ''),
    phone text,
    notes text,
    scores positive[] default '{1}',
    born date default '2001-02-03',
    ratio float8 default 1 / 3.0
);
alter table users alter notes set storage external;
insert into users (dropped, email, name, phone, notes)
    select 'MARKER', 'MARKER' || n || '@shop.test', 'MARKER', '12MARKER34', repeat('MARKER', 500) from generate_series(1, 60) n;
delete from users where id > 50;
alter table users drop dropped, enable row level security, force row level security;
create policy nothing on users using (checked(false));
create index on users (checked(name)) where checked(true);
create statistics of_users on checked(name), id from users;
grant select (id) on users to reader;
comment on table users is E'\n\\echo a comment';

create table orders (id serial primary key, email citext references users (email));
insert into orders (email) select email from users;
alter table orders add check (id > 10) not valid;
create function refuse() returns trigger language plpgsql as 'begin raise exception $$fired$$; end';

create table events (who text, n int) partition by hash (who, (n * checked(0)));
create table events_0 partition of events for values with (modulus 2, remainder 0);
create table events_1 (n int, who text);
alter table events attach partition events_1 for values with (modulus 2, remainder 1);
create index on events (n);
insert into events select email, id from users;
create trigger closed before insert on events for each row execute function refuse();

create table people (name text);
create table staff (pay int) inherits (people);
insert into people values ('MARKER');
insert into staff values ('MARKER', 7);
create unlogged table scratch (n serial);
create table cards (number bigserial, holder text);
select setval('cards_number_seq', 4111111111111111);
insert into cards (holder) values ('MARKER');
create table no_columns ();
insert into no_columns default values;

create schema "odd
\q";
create table "odd
\q"."it's :USER %s {0} ""
\q" ("a
\q" text, kept text);
insert into "odd
\q"."it's :USER %s {0} ""
\q" values ('MARKER', E'\n\\.\n\\q');

create view grouped as select id, email from users group by id;
create materialized view names as select checked(email) as email from grouped;
create materialized view counted as select count(*) from names;
create server remote foreign data wrapper postgres_fdw options (host 'billing.example.org');
create user mapping for current_user server remote options (password 'MARKER');
create foreign table far (a text) server remote;
create materialized view near as select * from far where false;
create publication everything for all tables with (publish = 'insert');
create publication some_rows for table orders where (id > 5);
select lo_from_bytea(0, 'MARKER');
analyze users;
alter default privileges grant select on tables to reader;
alter database neondb set datestyle = 'ISO, DMY';
alter database neondb set extra_float_digits = -10;
revoke connect on database neondb from public;
