"""Gaps and pile-ups of the query history."""

from neon_services.control_plane.api.queries.periods import divide
from neon_services.control_plane.api.queries.pile_ups import trees
from neon_services.protocols.query_history import Block, Run


def test_only_the_time_between_runs_on_one_host_is_suspension():
    runs = [Run(10, 20, 0), Run(30, 40, 0), Run(50, 60, 1)]
    covered = [(10, 15), (16, 20), (30, 40), (50, 60)]
    assert divide((0, 70), covered, runs, 1, 5) == ([(5, 10), (15, 16), (40, 50)], [(20, 30), (60, 70)])
    assert divide((55, 70), covered, runs, 2, 5) == ([(60, 70)], [])  # its present host does not answer
    assert divide((55, 70), covered, [Run(50, None, 1)], 1, 5) == ([(60, 70)], [])
    assert divide((55, 70), [], [], 0, 5) == ([(55, 70)], [])


def block(start, end, pid, *, waiter=0, is_waiting=False, count=1):
    return Block(start, end, pid, 1, "", "active", f"of {pid}", is_waiting, waiter, "", f"of {waiter}", "ShareLock", count)


def shapes(*blocks):
    return [(tree.start, tree.end, [(line.depth, line.pid, line.count) for line in tree.lines]) for tree in trees(list(blocks))]


def test_the_records_of_one_pile_up_become_one_tree():
    first = [block(2, 10, 7, waiter=8), block(10, 20, 7, waiter=8)]
    queue = [block(2, 10, 8, is_waiting=True, count=3), block(10, 20, 8, is_waiting=True, count=6)]
    assert shapes(*first, *queue, block(20, 21, 8, count=6), block(90, 91, 7)) == [
        (2, 20, [(0, 7, 1), (1, 8, 1), (2, None, 6)]),
        (20, 21, [(0, 8, 1), (1, None, 6)]),
        (90, 91, [(0, 7, 1), (1, None, 1)]),
    ]


def test_a_deadlock_is_shown_once():
    found = shapes(block(0, 1, 7, waiter=8, is_waiting=True), block(0, 1, 8, waiter=7, is_waiting=True))
    assert found == [(0, 1, [(0, 7, 1), (1, 8, 1), (2, None, 1)])]
