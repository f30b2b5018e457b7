"""Episodes: a few steps of one kind of work each."""

from collections.abc import Callable

from tests.oracles.differential import statements
from tests.oracles.differential.initial import XIDS_PER_PAGE
from tests.oracles.differential.model import Lines, World
from tests.oracles.differential.publisher import DATABASE

_SESSIONS = ("a", "b", "c")  # these hold transactions open; the session x never does
_DATABASES = ("d1", "d2")


def _rows(world: World) -> Lines:
    database = world.some_database()
    for _ in range(world.random.randint(1, 3)):
        yield from world.with_table(database, statements.change_rows)
    if world.chance(0.15):
        yield f"sql x {database} {statements.temporary_table(world.random)}"


def _ddl(world: World) -> Lines:
    database = world.some_database()
    if world.model.tables[database] and world.chance(0.15):
        yield f"sql x {database} drop table {world.model.tables[database].pop(0)}"
    else:
        yield from world.with_table(database, statements.alter_table)


def _transaction(world: World) -> Lines:
    """Work in a session that stays in its transaction."""
    random, session = world.random, world.random.choice(_SESSIONS)
    yield from world.begin(session, world.some_database())
    database, savepoint = world.model.open[session], world.chance(0.4)
    if savepoint:
        yield f"sql {session} {database} savepoint s"
    for _ in range(random.randint(1, 2)):
        (statement,) = random.choices((statements.change_rows, statements.lock_rows, statements.alter_table), (5, 4, 1))
        yield from world.with_table(database, statement, session)
    if savepoint and world.chance(0.7):
        yield f"sql {session} {database} {random.choice(('rollback to', 'rollback to', 'release'))} savepoint s"
    if world.chance(0.4):
        yield from world.end(session, world.some_end())


def _end_transaction(world: World) -> Lines:
    if world.model.prepared and world.chance(0.6):
        yield from world.end_prepared(world.random.choice(sorted(world.model.prepared)))
    elif world.model.open:
        yield from world.end(world.random.choice(sorted(world.model.open)), world.some_end())


def _subtransactions(world: World) -> Lines:
    """Most of them cross a multiple of 1024 or a page of pg_xact."""
    random, database = world.random, world.some_database()
    count = random.choice((5, 40, 40, 70, 1100))
    kind = random.choice(("temporary", "u", "t"))
    if kind == "temporary":
        work = [f"sql x {database} {statements.subtransactions(random, None, count)}"]
    else:
        work = list(world.with_table(database, lambda _, table: statements.subtransactions(random, table, count), kind=kind))
    yield from work[:-1]
    if world.chance(0.8):
        multiple = XIDS_PER_PAGE if world.chance(0.15) else 1024
        yield f"sql x {database} {statements.approach_xid(multiple, random.randint(0, min(count, 1000)))}"
    idle = [session for session in _SESSIONS if session not in world.model.open]
    if idle and world.chance(0.4):
        yield from world.begin(idle[0], database)
        yield work[-1].replace("sql x", f"sql {idle[0]}", 1)
        if world.chance(0.7):
            yield from world.end(idle[0], world.some_end())
    else:
        yield work[-1]


def _long_transaction(world: World) -> Lines:
    """One that stays open, or prepared, while more than two pages of pg_xact are filled."""
    database, session = world.some_database(), "long"
    yield from world.begin(session, database)
    yield f"sql {session} {database} create table long{next(world.numbers)} as select 1 as id"
    prepared = world.chance(0.3)
    if prepared:
        yield from world.end(session, "prepare")
    yield f"sql x {database} {statements.use_xids(2 * XIDS_PER_PAGE + world.random.randint(1, 500))}"
    yield world.mark("time")
    yield from world.end_prepared(list(world.model.prepared)[-1]) if prepared else world.end(session, "commit")
    yield world.mark("time")
    yield from world.with_table(database, statements.change_rows)


def _multixacts(world: World) -> Lines:
    yield from world.with_table(world.some_database(), statements.many_multixacts)


def _vacuum(world: World) -> Lines:
    yield from world.with_table(world.some_database(), statements.maintain)


def _freeze(world: World) -> Lines:
    """SLRUs are truncated only when no old transaction is left."""
    if world.chance(0.8):
        for session in sorted(world.model.open):
            yield from world.end(session, "commit")
        for name in sorted(world.model.prepared):
            yield from world.end_prepared(name)
        yield from _multixacts(world)
    yield "freeze"


def _sequence(world: World) -> Lines:
    random, sequence = world.random, world.random.choice(statements.SEQUENCES)
    yield from world.ensure(sequence, f"create sequence {sequence}")
    if world.chance(0.25):
        yield f"sql x {DATABASE} {statements.change_sequence(random, sequence)}"
    session = random.choice(["x", *(name for name, database in world.model.open.items() if database == DATABASE)])
    yield f"sql {session} {DATABASE} {statements.next_value(random, sequence)}"


def _database(world: World) -> Lines:
    random, model = world.random, world.model
    name, other = random.sample(_DATABASES, 2)
    if name not in model.tables:
        model.tables[name] = []
        yield f"database {name} create database {name}{random.choice(('', ' connection limit 50'))}"
        yield from world.with_table(name, statements.change_rows)
        if world.chance(0.6):
            return
    # Postgres waits five seconds for a prepared transaction before it refuses
    for prepared in [gid for gid, database in model.prepared.items() if database == name]:
        yield from world.end_prepared(prepared)
    model.open = {session: database for session, database in model.open.items() if database != name}
    change = random.choice(("drop", "drop", "set") if other in model.tables else ("drop", "drop", "copy", "rename"))
    yield world.mark()
    if change == "set":
        yield f"database {name} alter database {name} set work_mem = '{random.randint(1, 9)}MB'"
    elif change == "copy":
        model.tables[other] = list(model.tables[name])
        yield f"database {name} create database {other} template {name}"
    elif change == "rename":
        model.tables[other] = model.tables.pop(name)
        yield f"database {name} alter database {name} rename to {other}"
    else:
        del model.tables[name]
        yield f"database {name} drop database {name}"


def _role(world: World) -> Lines:
    role = world.random.choice(statements.ROLES)
    if role in world.model.objects and world.chance(0.25):
        world.model.objects.remove(role)
        yield f"sql x {DATABASE} reassign owned by {role} to current_user; drop owned by {role}; drop role {role}"
        return
    yield from world.ensure(role, f"create role {role}")
    yield from world.with_table(DATABASE, lambda random, table: statements.change_role(random, role, table))


def _setting(world: World) -> Lines:
    if world.chance(0.7):
        yield f"sql x {DATABASE} {statements.alter_system(world.random)}"
        if world.chance(0.3):
            yield f"sql x {DATABASE} select pg_reload_conf()"
        return
    changes = (*("track_commit_timestamp on", "track_commit_timestamp off") * 2, "max_prepared_transactions 20")
    world.model.open.clear()
    yield f"configure {world.random.choice((*changes, 'max_locks_per_transaction 128'))}"


def _origin(world: World) -> Lines:
    random, origin = world.random, world.random.choice(statements.ORIGINS)
    yield from world.ensure(origin, f"select pg_replication_origin_create('{origin}') > 0")
    (change,) = random.choices(("apply", "advance", "drop"), (5, 2, 1))
    if change == "advance":  # with an xid, so that a commit follows and a later time includes it
        advance = f"pg_replication_origin_advance('{origin}', {statements.remote_lsn(random)})"
        yield f"sql x {DATABASE} select {advance}, txid_current() > 0"
    elif change == "drop":
        world.model.objects.remove(origin)
        yield f"sql x {DATABASE} select pg_replication_origin_drop('{origin}')"
    else:
        yield f"sql origin {DATABASE} select pg_replication_origin_session_setup('{origin}')"
        yield from world.begin("origin", DATABASE)
        # the origin's time is the commit timestamp, but must not count as the time of the commit
        setup = f"pg_replication_origin_xact_setup({statements.remote_lsn(random)}, '{random.choice((2001, 2099))}-01-01Z')"
        yield f"sql origin {DATABASE} select {setup}, txid_current() > 0"
        yield from world.end("origin", world.some_end())
        yield f"sql origin {DATABASE} select pg_replication_origin_session_reset()"


def _subscription(world: World) -> Lines:
    model = world.model
    changes = {"none": ["create"], "detached": ["drop", "create"], "disabled": ["enable"]}.get(model.subscription)
    for change in changes or world.random.choice(([], [], [], ["disable"], ["drop"])):
        model.subscription = {"drop": "none", "disable": "disabled"}.get(change, "enabled")
        yield f"subscription {change}"
    yield f"publish {world.random.choice((1, 20, 500))}"


#: The weight of each episode, and the probability that a disruption follows it.
EPISODES: dict[Callable[[World], Lines], tuple[float, float]] = {
    _rows: (6, 0.05),
    _ddl: (4, 0.15),
    _transaction: (8, 0.15),
    _end_transaction: (4, 0.25),
    _subtransactions: (2, 0.7),
    _long_transaction: (0.5, 1),
    _multixacts: (2, 0.4),
    _vacuum: (2, 0.3),
    _freeze: (1.2, 0.8),
    _sequence: (2, 0.2),
    _database: (2, 0.7),
    _role: (1.5, 0.1),
    _setting: (1.5, 0.4),
    _origin: (1.5, 0.4),
    _subscription: (1.5, 0.4),
}
