"""What breaks in one schedule of the control plane, and how often; and what it did."""

import random
from dataclasses import dataclass, replace


@dataclass(slots=True)
class Profile:
    """The faults of one schedule. Times are in seconds."""

    control_planes: int
    pageservers: int
    safekeepers: int
    compute_hosts: int
    clients: int
    duration_s: float
    #: Mean time between two requests of a client, and between two of the events below.
    think_s: float
    gap_s: float
    patience_s: float  #: with pageservers that do not answer
    snapshot_every: int
    #: How often a control plane ends between two steps, and a node is busy.
    death: float
    busy: float
    late: float
    lost: float
    bucket_failure: float
    bucket_hang: float
    bucket_late: float
    bucket_delay_s: tuple[float, float]
    weights: dict[str, float]
    #: Each project writes one of these numbers of bytes of WAL a second, and the pageservers have these cores, in their order.
    wal_rates: tuple[float, ...] = ()
    cores: tuple[int, ...] = (0, 0, 0)

    @classmethod
    def draw(cls, rng: random.Random) -> "Profile":
        """Choose any profile."""
        return cls(
            control_planes=rng.choice((1, 2, 2, 3)),
            pageservers=rng.choice((2, 3)),
            safekeepers=rng.choice((3, 4, 5)),
            compute_hosts=2,
            clients=rng.choice((2, 4)),
            duration_s=rng.uniform(60, 150),
            think_s=rng.choice((0.5, 3)),
            gap_s=rng.choice((3, 10, 30)),
            patience_s=rng.choice((8, 15)),
            snapshot_every=rng.choice((5, 30)),
            death=rng.choice((0, 0.002, 0.01)),
            busy=rng.choice((0, 0.05)),
            late=rng.choice((0, 0.01, 0.05)),
            lost=rng.choice((0, 0.01, 0.05)),
            bucket_failure=rng.choice((0, 0.02, 0.1)),
            bucket_hang=rng.choice((0, 0.01)),
            bucket_late=rng.choice((0, 0.5)),
            bucket_delay_s=rng.choice(((0.005, 0.02), (0.05, 0.5))),
            weights={
                "kill": rng.choice((0, 0.3, 1)),
                "cut_off": 1,
                "restart": 1,
                "fall_asleep": 1,
                "fill": 0.3,
                "outage": rng.choice((0, 0.3)),
                "damage_snapshot": 0.3,
                "replace_safekeeper": rng.choice((0, 0.5)),
                "move_timeline": rng.choice((0, 1)),
                "move_tenant": rng.choice((0, 0.3)),
                "lose_disk": rng.choice((0, 0.5)),
                "lose_everything": rng.choice((0, 0, 0.2)),
            },
        )

    @classmethod
    def draw_with_load(cls, rng: random.Random) -> "Profile":
        """Choose a profile with busy and quiet projects, on pageservers of different sizes."""
        cores = tuple(rng.choice((2, 8, 32)) for _ in range(3))
        return replace(cls.draw(rng), think_s=0.5, wal_rates=(0, 1e5, 4e6, 9e6, 3e7), cores=cores)


@dataclass(slots=True)
class Stats:
    """Counters of what happened in a schedule."""

    events: int = 0
    decisions: int = 0
    races: int = 0  #: for a number of the log that were lost
    requests: int = 0
    refused: int = 0
    unanswered: int = 0
    projects: int = 0
    projects_deleted: int = 0
    branches: int = 0
    branches_deleted: int = 0
    restored: int = 0
    roles: int = 0
    endpoints: int = 0  #: made, deleted or changed
    connections: int = 0
    starts: int = 0  #: of computes
    moves: int = 0  #: of tenants, to another pageserver
    moves_for_wal: int = 0
    moved_endpoints: int = 0  #: to another host
    re_attached: int = 0  #: pageservers that started again
    pulls: int = 0  #: timelines that a safekeeper got later
    commits: int = 0  #: that were acknowledged
    memberships: int = 0  #: of timelines that became others
    exclusions: int = 0  #: of former members
    replaced: int = 0  #: safekeepers
    lost_disks: int = 0  #: of safekeepers, which come back without anything
    damaged_snapshots: int = 0
    recoveries: int = 0  #: after everything but the bucket was lost
    deaths: int = 0  #: of control planes
    deaths_at_work: int = 0  #: between two steps
    deaths_after_writing: int = 0  #: an entry, and before hearing of it
    late_requests: int = 0
    lost_answers: int = 0
    bucket_failures: int = 0
    bucket_outages: int = 0
    late_writes: int = 0
