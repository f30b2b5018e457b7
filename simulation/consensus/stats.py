"""What one schedule did."""

from dataclasses import dataclass


@dataclass(slots=True)
class Stats:
    """Counters of what happened in a schedule."""

    events: int = 0
    real: int = 0
    elections: int = 0
    commits: int = 0
    committed_bytes: int = 0
    commits_under_faults: int = 0
    truncations: int = 0
    #: What C code did. Of a safekeeper: appends; of a proposer: acknowledgements, pieces of WAL, and commits told to Postgres.
    c_appends: int = 0
    c_answers: int = 0
    c_wal: int = 0
    c_commits: int = 0
    #: Times that WAL followed an unanswered append because the window had room: by Python's rule, and by the C code.
    pipelined: int = 0
    c_pipelined: int = 0
    #: Times that WAL waited for an answer: behind a closed window, and behind a full one.
    window_closed: int = 0
    window_full: int = 0
    #: Answers that acknowledged several pipelined appends at once, and connections that ended with several unacknowledged.
    merged_answers: int = 0
    broken_pipelines: int = 0
    crashes: int = 0
    kills: int = 0
    deposed: int = 0
    broken: int = 0
    migrations: int = 0
    pulls: int = 0
    pulls_given_up: int = 0
    #: Times that a node caught up from another one without a leader.
    recoveries: int = 0
    removals: int = 0
    clock_jumps: int = 0
    disk_operations: int = 0
    disk_failures: int = 0
    disk_full: int = 0
    power_losses: int = 0
    torn: int = 0
