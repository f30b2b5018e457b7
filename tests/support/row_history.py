"""The history of rows by the API."""

from neon_services.local.services import http

MODES = {"file": {}, "apply": {"apply": True}, "batches": {"apply": True, "in_batches": True}}


def ask(project, kind, branch=None, key=None, **body):
    """The result, or the error's text."""
    path, key = f"{project.whole.control.url}/api/v2{project.of(branch)}/history", key or project.whole.control.key
    job = http("POST", f"{path}/{kind}", body, token=key)
    while job["state"] == "running":
        job = http("GET", f"{path}/jobs/{job['id']}", token=key)
    return job["result"] if job["state"] == "finished" else job["error"]


def position(project, branch=None):
    return project.sql("select pg_current_wal_flush_lsn()::text", branch=branch)[0][0]


def commit(project, statements):
    """Run one transaction; its entry in the list."""
    since = position(project)
    with project.connect() as session, session.transaction():
        session.execute(statements)
        (xid,) = session.execute("select xid(pg_current_xact_id())::text::bigint").fetchone()
    return next(one for one in ask(project, "transactions", since=since)["transactions"] if one["xid"] == xid)


def undo(project, transactions, way="apply", **body):
    """Undo these entries of the list in one of the ``MODES``. Returns what ``ask`` returns."""
    report = ask(project, "undo", transaction_ids=[one["id"] for one in transactions], **MODES[way], **body)
    if way == "file" and not isinstance(report, str) and report.get("sql"):
        project.sql(report["sql"])
    return report
