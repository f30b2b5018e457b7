"""Whatever changes, is lost or restarts, a caller's copy equals the node's list after each answer."""

import random

import pytest

from neon_services.protocols.differences import Copy, Journal


def poll(journal, entries, copy):
    keys, position = journal.since(copy.cursor, dict(entries))
    return len(keys), copy.update({key: entries[key] for key in keys}, position)


@pytest.mark.parametrize("seed", range(10))
def test_copies_follow(seed):
    rng, entries, journal, copies = random.Random(seed), {}, Journal(), [Copy(), Copy(), Copy()]
    for step in range(1500):
        entries[str(rng.randrange(40))] = step
        if rng.random() < 0.01:
            entries.pop(str(rng.randrange(40)), None)
        if rng.random() < 0.002:
            journal = Journal()
        (copy,) = rng.choices(copies, (100, 10, 1))
        if rng.random() < 0.1:
            journal.since(copy.cursor, dict(entries))  # the answer is lost
            continue
        before = copy.entries
        _, changed = poll(journal, entries, copy)
        assert copy.entries == entries
        assert set(changed) == set(before.values()) ^ set(entries.values())


def test_only_what_has_changed_is_listed():
    entries, journal, copy = dict.fromkeys(map(str, range(10_000)), 0), Journal(), Copy()
    assert [poll(journal, entries, copy)[0] for _ in range(2)] == [10_000, 0]
    assert poll(journal, entries | {"7": 1}, copy) == (1, [1, 0])


def test_a_node_cannot_grow_a_copy_without_end():
    copy = Copy()
    copy.update(dict.fromkeys(map(str, range(2000)), 1), {"cursor": "x", "is_partial": True})
    assert copy.cursor == ""
