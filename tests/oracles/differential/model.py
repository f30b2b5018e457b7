"""What the generator believes of each branch. It is approximate: it only keeps most statements from failing."""

import copy
import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from random import Random

from tests.oracles.differential import statements
from tests.oracles.differential.publisher import DATABASE

#: Steps as text. The model changes as they are drawn.
Lines = Iterator[str]
_PREPARED_MAX = 3


@dataclass
class Model:
    """What a branch probably has."""

    tables: dict[str, list[str]] = field(default_factory=lambda: {DATABASE: []})  # by database
    prepared: dict[str, str] = field(default_factory=dict)  # the database of each
    open: dict[str, str] = field(default_factory=dict)  # the database of each session that is in a transaction
    objects: set[str] = field(default_factory=set)  # sequences, roles and origins
    subscription: str = "none"

    def inherited(self) -> "Model":
        """What a branch from this moment has."""
        model = copy.deepcopy(self)
        model.open, model.subscription = {}, "none" if self.subscription == "none" else "detached"
        return model


class World:
    """The random source, the models of all branches and marks, and the steps that episodes share."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.branches = {"main": Model()}
        self.current = "main"
        self.marks: list[tuple[str, Model]] = []
        self.numbers = itertools.count(1)

    @property
    def model(self) -> Model:
        return self.branches[self.current]

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def mark(self, kind: str | None = None) -> str:
        self.marks.append((f"m{next(self.numbers)}", self.model.inherited()))
        return f"mark {self.marks[-1][0]} {kind or self.random.choice(('lsn', 'time', 'time'))}"

    def some_database(self) -> str:
        return DATABASE if self.chance(0.7) else self.random.choice(sorted(self.model.tables))

    def with_table(self, database: str, statement: Callable[[Random, str], str], session: str = "x", kind: str = "") -> Lines:
        """A statement about a table whose name begins with ``kind``; the table is made first if it is missing."""
        table = self.random.choice([name for name in statements.TABLES if name.startswith(kind)])
        if table not in self.model.tables[database]:
            self.model.tables[database].append(table)
            yield f"sql x {database} {statements.create_table(self.random, table)}"
        yield f"sql {session} {database} {statement(self.random, table)}"

    def ensure(self, name: str, statement: str) -> Lines:
        if name not in self.model.objects:
            self.model.objects.add(name)
            yield f"sql x {DATABASE} {statement}"

    def begin(self, session: str, database: str) -> Lines:
        if session not in self.model.open:
            self.model.open[session] = database
            yield f"sql {session} {database} begin{self.random.choice(('', '', ' isolation level repeatable read'))}"

    def end(self, session: str, how: str) -> Lines:
        database = self.model.open.pop(session)
        if how == "prepare":
            name = f"p{next(self.numbers)}"
            self.model.prepared[name] = database
            how = f"prepare transaction '{name}'"
        yield f"sql {session} {database} {how}"

    def end_prepared(self, name: str) -> Lines:
        verb = self.random.choice(("commit", "commit", "rollback"))
        yield f"sql x {self.model.prepared.pop(name)} {verb} prepared '{name}'"

    def some_end(self) -> str:
        return self.random.choice(
            ("commit", "commit", "rollback", *["prepare"] * 2 * (len(self.model.prepared) < _PREPARED_MAX))
        )
