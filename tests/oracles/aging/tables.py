"""The writer's tables, and a model of their rows that depends on no page."""

import numpy as np

_ROWS_MAX = 12_000  # about 4 MB, or a dozen partitions
_FILLER = " || ".join(f"sha512(int4send(id + {number << 20}))" for number in range(4))  # it does not compress


class Tables:
    """For each table, how often each row was written."""

    def __init__(self, rows=()):
        self.rows = {name: versions.copy() for name, versions in dict(rows).items()}

    def grow(self, rng, name):
        if name not in self.rows:
            self.rows[name] = np.zeros(0, np.int64)
            yield f"create table {name} (id int primary key, version int, filler bytea) with (fillfactor = 80)"
        first = len(self.rows[name])
        count = min(rng.randint(2000, 6000), _ROWS_MAX - first)
        self.rows[name] = np.append(self.rows[name], np.ones(count, np.int64))
        yield f"insert into {name} select id, 1, {_FILLER} from generate_series({first}, {first + count - 1}) id"

    def update(self, rng, name):
        """All over the table, or only near its end, which has its size."""
        versions, step = self.rows[name], rng.choice((3, 17, 61))
        first = rng.choice((0, len(versions) * 9 // 10))
        versions[first::step] += 1
        yield f"update {name} set version = version + 1 where id >= {first} and (id - {first}) % {step} = 0"

    def hammer(self, rng, name):
        """A page with a long history."""
        row = rng.randrange(len(self.rows[name]))
        self.rows[name][row] += 150
        yield from [f"update {name} set version = version + 1 where id = {row}"] * 150

    def shrink(self, rng, name):
        kept = rng.randint(1, 1 + len(self.rows[name]) // 2)
        self.rows[name] = self.rows[name][:kept]
        yield f"delete from {name} where id >= {kept}"
        yield f"vacuum {name}"

    def rewrite(self, rng, name):
        yield rng.choice((f"vacuum full {name}", f"cluster {name} using {name}_pkey"))

    def recreate(self, rng, name):
        del self.rows[name]
        yield f"drop table {name}"
        yield from self.grow(rng, name)

    def compare(self, compute):
        for name, versions in self.rows.items():
            found = compute.query(f"select id, version, filler = {_FILLER} from {name} order by id")
            expected = [(row, version, True) for row, version in enumerate(versions.tolist())]
            assert found == expected, f"{name} on {compute.timeline} differs: {sorted({*found} ^ {*expected})[:5]}"
