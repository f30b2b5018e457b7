"""The query for the pg_cron jobs of a source that cannot move here, and the refusal that names them."""

from collections.abc import Collection

#: A compute runs every job in a background worker, which ignores ``nodename``.
JOBS_OF_OTHER_SERVERS = """
SELECT coalesce(jobname::text, jobid::text) FROM cron.job WHERE nodename !~ '^(localhost|127[.]0[.]0[.]1|::1|/.*|)$' ORDER BY 1
"""


def refusal_of_jobs(names: Collection[str]) -> str:
    """Return why a cutover is refused, given the result of ``JOBS_OF_OTHER_SERVERS``, or ""."""
    if not names:
        return ""
    return (
        f"the pg_cron jobs {', '.join(sorted(names)[:20])} run on another server, and here they would run on the project's own "
        "data: unschedule each at the source, or set its nodename to localhost if it means the source itself"
    )
