"""A script from a seed. Pure: the same seed gives the same steps on every machine, and a longer script extends a shorter one.

A script is a series of episodes. Marks are set between their steps at random, and often a disruption follows an episode at
once, because a later commit hides many faults.
"""

import copy
import itertools
from random import Random

from tests.oracles.differential.episodes import EPISODES
from tests.oracles.differential.initial import MEMBERS_PER_PAGE, MULTIXACTS_PER_PAGE, PAGES_PER_SEGMENT, XIDS_PER_PAGE
from tests.oracles.differential.model import Lines, Model, World
from tests.oracles.differential.script import Script, Start, Step

_BRANCHES_MAX = 4


def generate(seed: int, steps: int) -> Script:
    """The first steps of a seed's script. Odd seeds start from an imported cluster."""
    random = Random(seed)
    start = _start(random) if seed % 2 else None
    return Script(start, tuple(Step.parse(line) for line in itertools.islice(_lines(World(random)), steps)))


def with_readers(script: Script, every: int) -> Script:
    """The same script, with a step ``readers`` after every so many. In turn the replica then stops, or keeps a session open."""
    parts = (script.steps[first : first + every] for first in range(0, len(script.steps), every))
    added = itertools.cycle([Step("readers", ()), Step("replica", (action,))] for action in ("suspend", "hold"))
    return Script(script.start, tuple(step for part in parts for step in (*part, *next(added))))


def with_follower(script: Script, every: int) -> Script:
    """The same script, with a step ``follow`` before every so many, and at the end."""
    parts = (script.steps[first : first + every] for first in range(0, len(script.steps) + every, every))
    return Script(script.start, tuple(step for part in parts for step in (Step("follow", ()), *part)))


def with_upgrades(script: Script, majors: list[int]) -> Script:
    """The same script, with a rehearsal of the last major and then an upgrade to each, at equal distances."""
    added = [f"rehearse {majors[-1]} rehearsal", *(f"upgrade {major} before{major}" for major in majors)]
    steps = list(script.steps)
    for number, line in reversed(list(enumerate(added, 1))):
        steps.insert(len(script.steps) * number // (len(added) + 1), Step.parse(line))
    return Script(script.start, tuple(steps))


def _start(random: Random) -> Start:
    """Just below the wraparound of all four counters, below their sign bit, or below the end of the first SLRU segments."""
    segments = [per_page * PAGES_PER_SEGMENT for per_page in (XIDS_PER_PAGE, MULTIXACTS_PER_PAGE, MEMBERS_PER_PAGE)]
    limits = random.choices(([2**32] * 4, [2**31] * 4, [*segments, 2**16]), (4, 1, 1))[0]
    gaps = [random.randint(10, most) for most in (3000, 200, 300, 200)]
    return Start(*(limit - gap for limit, gap in zip(limits, gaps, strict=True)))


def _lines(world: World) -> Lines:
    while True:
        (episode,) = world.random.choices(list(EPISODES), [weight for weight, _ in EPISODES.values()])
        disrupted = world.chance(EPISODES[episode][1])
        marks = len(world.marks)
        for line in episode(world):
            yield line
            if world.chance(0.2 if disrupted else 0.03):
                yield world.mark()
        if disrupted:
            yield from _disruption(world, world.marks[marks:])


def _disruption(world: World, fresh_marks: list[tuple[str, Model]]) -> Lines:
    random = world.random
    kinds = {"suspend": 3, "kill": 3, "kill_pageserver": 0.3, "branch": 2, "restore": 1, "switch": 0.7}
    if fresh_marks:
        kinds |= {"branch": 12, "restore": 6}
    (kind,) = random.choices(list(kinds), list(kinds.values()))
    if kind == "kill_pageserver":
        yield kind
        kind = "kill"
    if kind in ("suspend", "kill"):
        victim = f" {random.choice(('compute', 'compute', 'backend'))}" if kind == "kill" else ""
        world.model.open.clear()
        yield f"{kind}{victim} {random.choice(('warm', 'cold'))}"
    elif kind == "switch":
        world.current = random.choice(sorted(world.branches))
        yield f"switch {world.current}"
    else:
        yield from _branch(world, kind, fresh_marks)


def _branch(world: World, kind: str, fresh_marks: list[tuple[str, Model]]) -> Lines:
    random = world.random
    recent = world.marks[-6:] if world.chance(0.8) else world.marks
    mark, model = random.choice(fresh_marks or [*recent, ("head", world.model.inherited())])
    name = f"{'b' if kind == 'branch' else 'kept'}{next(world.numbers)}"
    if kind == "branch":
        world.branches[name] = copy.deepcopy(model)
        yield f"branch {name} {mark}"
    else:
        world.branches[name], world.branches[world.current] = world.model.inherited(), copy.deepcopy(model)
        yield f"restore {mark} {name}"
    if world.chance(0.25):
        world.current = name
        yield f"switch {name}"
    if len(world.branches) > _BRANCHES_MAX:
        victim = random.choice(sorted(world.branches.keys() - {"main", world.current}))
        del world.branches[victim]
        yield f"delete {victim}"
