#!/usr/bin/python
"""Prove by SQL that a compute commits and reads."""

from __future__ import annotations

import time
from multiprocessing.pool import ThreadPool

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = r"""
module: neon_sql_check
short_description: Verify with SQL that a compute commits and reads
description:
  - Connects as a client would, commits a transaction that leaves nothing behind (a logical message), and reads the catalogs.
  - The commit returns only when a quorum of safekeepers has the WAL on disk, so an answer proves the whole write path.
  - Needs psycopg in the Python that runs it.
options:
  host:
    description: Address of the compute.
    type: str
    required: true
  hostaddr:
    description: IP address of the compute, or of the proxy, when its DNS name resolves to another address or not at all.
    type: str
  sslmode:
    description: As in libpq. A proxy needs C(require).
    type: str
    default: prefer
  port:
    description: Port of the compute.
    type: int
    required: true
  user:
    description: Role to connect as.
    type: str
    required: true
  password:
    description: Its password.
    type: str
    required: true
  database:
    description: Database to connect to.
    type: str
    required: true
  timeout_s:
    description: How long a compute that has just started may take.
    type: int
    default: 60
"""

EXAMPLES = r"""
- name: Commit and read through the proxy
  neon_services.cluster.neon_sql_check:
    host: ep-quiet-lake-12345678.db.example.org
    port: 5432
    sslmode: require
    user: neondb_owner
    password: "{{ shop.password }}"
    database: neondb
"""

RETURN = r"""
lsn:
  description: The LSN of the test message.
  type: str
  returned: success
version:
  description: The server's C(version()).
  type: str
  returned: success
relations:
  description: The number of relations in the catalog.
  type: int
  returned: success
"""

ARGUMENTS = {
    "host": {"type": "str", "required": True},
    "hostaddr": {"type": "str"},
    "sslmode": {"type": "str", "default": "prefer"},
    "port": {"type": "int", "required": True},
    "user": {"type": "str", "required": True},
    "password": {"type": "str", "required": True, "no_log": True},
    "database": {"type": "str", "required": True},
    "timeout_s": {"type": "int", "default": 60},
}
_LAST_ATTEMPT_S = 40  # to connect, and for a statement


def check(connect, deadline: float) -> dict[str, str]:
    """Commit and read on a connection from ``connect``, retrying until the deadline, and return what the server said."""
    import psycopg

    while True:
        try:
            with connect() as connection:
                connection.execute("SELECT pg_logical_emit_message(true, 'neon_verify', 'commit')")
                connection.commit()
                lsn, version, relations = connection.execute(
                    "SELECT pg_current_wal_flush_lsn()::text, version(), (SELECT count(*) FROM pg_class)::text"
                ).fetchone()
                return {"lsn": lsn, "version": version, "relations": relations}
        except psycopg.OperationalError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)


def main() -> None:
    module = AnsibleModule(argument_spec=ARGUMENTS, supports_check_mode=True)
    p = module.params
    try:
        import psycopg
    except ImportError as error:
        module.fail_json(msg=f"psycopg is missing: run this with the Python of an installed release ({error})")

    def connect() -> psycopg.Connection:
        return psycopg.connect(
            host=p["host"], port=p["port"], user=p["user"], password=p["password"], dbname=p["database"], connect_timeout=10,
            options="-c statement_timeout=30s", hostaddr=p["hostaddr"], sslmode=p["sslmode"],
        )  # fmt: skip

    # In a thread that can be left behind: neither a timeout of the server's nor a cancel request ends the wait of a commit.
    checking = ThreadPool(1).apply_async(check, (connect, time.monotonic() + p["timeout_s"]))
    checking.wait(p["timeout_s"] + _LAST_ATTEMPT_S)
    if not checking.ready():
        module.fail_json(
            msg=f"SQL at {p['host']}:{p['port']} hangs: check that a quorum of safekeepers is up "
            "and has free space, then check the compute's log"
        )
    try:
        answer = checking.get()
    except psycopg.Error as error:
        module.fail_json(msg=f"the compute at {p['host']}:{p['port']} does not answer SQL: {error}")
    module.exit_json(changed=False, **answer)


if __name__ == "__main__":
    main()
