"""What clients do, run on the lab's network: client.py write FILE LOG PAUSE_S, or client.py read FILE STATEMENT.

The file has the connection string, and is read for each new session. ``write`` keeps some sessions committing, each one number
after another, until it is killed. The log has a line of JSON for each commit that was acknowledged (``commit``), one for an LSN
behind it (``lsn``), and one for each error. A commit that fails is tried again in a new session: it may be there twice, but
never not at all.
"""

import itertools
import json
import os
import sys
import threading
import time
from pathlib import Path
from typing import TextIO

import psycopg

SESSIONS = 4
COMMITS_OF_A_SESSION = 25  # then it connects anew: that must work all the time, too
PAYLOAD = 32768
#: A file beside that of the connection string, while a playbook runs. At full pace, clients leave it a third of the CPU time.
PLAYING, _PAUSE_BESIDE_PLAYBOOK_S = "playing", 0.5


def connect(uri: Path) -> psycopg.Connection:
    """Without keepalives, a session that waits for an answer never learns that its proxy has lost power."""
    keepalives = {"keepalives_idle": 5, "keepalives_interval": 2, "tcp_user_timeout": 10000}
    return psycopg.connect(uri.read_text().strip(), autocommit=True, connect_timeout=60, **keepalives)


def commit(uri: Path, name: int, numbers: "itertools.count[int]", log: TextIO, pause_s: float) -> None:
    def tell(**what: object) -> None:
        log.write(json.dumps({"session": name, "at": time.monotonic(), **what}) + "\n")  # one write, so that no line is torn

    number = next(numbers)
    while True:
        try:
            with connect(uri) as session:
                for _ in range(COMMITS_OF_A_SESSION):
                    session.execute("INSERT INTO commits VALUES (%s, %s)", (number, os.urandom(PAYLOAD)))
                    tell(commit=number)
                    if (row := session.execute("SELECT pg_current_wal_insert_lsn()::text").fetchone()) is not None:
                        tell(commit=number, lsn=row[0])
                    number = next(numbers)
                    time.sleep(max(pause_s, _PAUSE_BESIDE_PLAYBOOK_S) if uri.with_name(PLAYING).exists() else pause_s)
        except psycopg.Error as error:
            tell(error=" ".join(str(error).split())[:300])
            time.sleep(0.1)


def main() -> None:
    what, file, argument = sys.argv[1:4]
    uri = Path(file)
    with connect(uri) as session:
        if what == "read":
            answer = session.execute(argument)
            print(json.dumps(answer.fetchall() if answer.description else []))
            return
        session.execute("CREATE TABLE IF NOT EXISTS commits (number bigint, payload bytea)")
    former = Path(argument).read_text().splitlines()  # of clients before these: a number twice would hide that one is missing
    numbers = itertools.count(max((json.loads(line).get("commit", 0) for line in former), default=0) + 1)
    pause_s = float(sys.argv[4])
    with open(argument, "a", buffering=1) as log:
        threads = [
            threading.Thread(target=commit, args=(uri, name, numbers, log, pause_s), daemon=True) for name in range(SESSIONS)
        ]
        for thread in threads:
            thread.start()
        threading.Event().wait()


if __name__ == "__main__":
    main()
