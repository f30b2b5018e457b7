"""The migration check: what the transactions between two moments have locked, and which recorded statements they break.

Invariants: it executes no recorded statement. Planning can still run users' functions, so it uses real logins. A check that
lacks a part of its input does not pass.
"""

import asyncio
from collections import defaultdict
from typing import get_args

import psycopg

from neon_services.compute.jobs.history.check import planner
from neon_services.compute.jobs.history.check.catalog import Catalog
from neon_services.compute.jobs.history.check.comparison import Side, compare
from neon_services.compute.jobs.history.check.hazards import hazards
from neon_services.compute.jobs.history.check.locks import Production, judge
from neon_services.compute.jobs.history.check.planner import Planned
from neon_services.compute.jobs.history.check.texts import is_checked, is_foreign_key_check, preparable
from neon_services.compute.jobs.history.check.trace import Trace, read_trace
from neon_services.compute.jobs.history.check.wording import counted, listed, write_check
from neon_services.compute.jobs.history.past import REACHES_HOST, Past, Progress
from neon_services.compute.jobs.history.wal_reader import WalReader
from neon_services.compute.sessions import column, exists
from neon_services.protocols.catalogs import HOST_ROLES
from neon_services.protocols.migration_check import Check, CheckedTransaction, Finding, Level, Recorded, Workload
from neon_services.protocols.query_history import FULL
from neon_services.protocols.row_history import Order, Stretch

_CALLS_MIN = 0.9


async def _logins(past: Past, order: Order, recorded: list[Recorded]) -> dict[str, str]:
    """Return the role that plans the statements of each role: itself, for its rights and search path, or else the order's."""
    roles = sorted({one.statement.role for one in recorded})
    may_connect = "rolcanlogin AND rolconnlimit <> 0 AND has_database_privilege(oid, current_database(), 'CONNECT')"
    logins = dict.fromkeys(roles, order.role)
    for role in await column(past.admin, f"SELECT rolname FROM pg_roles WHERE rolname = ANY (%s) AND {may_connect}", roles):
        if not await exists(past.admin, REACHES_HOST, role, " ".join(HOST_ROLES)):
            logins[role] = role
    return logins


def _plan_all(past: Past, queries: dict[str, dict[str, str]], settings: dict[str, str]) -> dict[str, Planned]:
    """Plan the queries, which are grouped by the role that logs in. This blocks."""
    plans = dict[str, Planned]()
    for role, own in queries.items():
        try:
            session = planner.connect(past.login, settings, user=role)
        except psycopg.OperationalError as error:
            plans |= dict.fromkeys(own, Planned(f"role {role} cannot log in: {str(error).rpartition('FATAL:')[2].strip()}"))
            continue
        with session:
            planner.configure(session, planner.GENERIC)
            plans |= {name: planner.plan(session, query) for name, query in own.items()}
    return plans


async def _side(past: Past, queries: dict[str, dict[str, str]], workload: Workload) -> Side:
    catalog, plans = await asyncio.gather(
        Catalog.read(past.admin), asyncio.to_thread(_plan_all, past, queries, workload.settings)
    )
    return Side(catalog, await catalog.types(), plans)


async def _doubts(trace: Trace, before: Side, after: Side, order: Order) -> list[Finding]:
    """Report what the trace lacks."""
    traced = {oid for one in trace.transactions for step in one.steps for oid in step.locks}
    tables = [before.catalog.by_oid.get(oid) for oid in trace.exclusive - traced]
    doubts = ["a transaction has too many statements for its trace: divide it"] * any(one.is_cut for one in trace.transactions)
    if untraced := sorted(one.label for one in tables if one and one.kind in "rp"):
        doubts.append(f"{listed(untraced)} changed without a trace, as before release 0.8.0: run the migration on a new branch")
    findings = [Finding("incomplete", "unchecked", "", [text]) for text in doubts]
    query, oids = (
        "SELECT datname FROM pg_database WHERE oid = ANY (%s::oid[]) ORDER BY 1",
        list(map(str, trace.other_databases)),
    )
    if others := await column(before.catalog.session, query, oids):
        text = f"only database {order.database} is checked, and the migration has changed {listed(others)}: check each by name"
        findings.append(Finding("note" if order.is_database_named else "incomplete", "unchecked", "", [text]))
    if not traced and before.catalog.by_oid.keys() == after.catalog.by_oid.keys():
        findings.append(
            Finding("note", "unchecked", "", [f"no committed transaction has created or altered a table of {order.database}"])
        )
    return findings


async def _transactions(
    trace: Trace, checked: list[Recorded], workload: Workload, before: Side, after: Side
) -> list[tuple[CheckedTransaction, Finding]]:
    files = {one.file: one.oid for side in (after, before) for one in side.catalog.by_oid.values()}
    oids = {files.get(file, 0) for one in trace.transactions for file in one.written}
    for step in (step for one in trace.transactions for step in one.steps):
        oids.update(step.locks, step.rewritten, step.scanned)
        files |= {file: oid for oid, file in step.rewritten.items()}
    users = defaultdict[int, list[tuple[Recorded, str]]](list)
    for one in checked:
        for oid, mode in before.plans[one.statement.id].locks:
            users[oid].append((one, mode))
    created = await after.catalog.sizes(oids - before.catalog.by_oid.keys())
    production = Production(before.catalog.by_oid, await before.catalog.sizes(oids), created, files, workload, users)
    judged = filter(None, (judge(one, production) for one in trace.transactions))
    return sorted(judged, key=lambda pair: (get_args(Level).index(pair[0].level), -pair[0].locked_seconds))


def _share(check: Check, workload: Workload) -> str:
    if not workload.branch:
        return "Checked the locks alone."
    calls = "" if check.checked_calls is None else f", with {int(1000 * check.checked_calls) / 10:g} % of the calls"
    return f"Checked {check.checked_statements:,} of {counted(check.statements, 'statement')} of {workload.branch}{calls}."


async def check_migration(order: Order, pasts: list[Past], wal: list[tuple[WalReader, Stretch]], progress: Progress) -> Check:
    """Check the migration between these two moments. Raises NoWal, psycopg.Error."""
    workload = order.workload or Workload()
    recorded = sorted((one for one in workload.statements if is_checked(one.statement.text)), key=lambda one: -one.calls)
    logins, queries = await _logins(pasts[0], order, recorded), defaultdict[str, dict[str, str]](dict)
    for one in recorded:
        if query := preparable(one.statement.text):
            queries[logins[one.statement.role]][one.statement.id] = query
    progress(f"planning {counted(len(recorded), 'statement')}")
    before, after = await asyncio.gather(*(_side(past, queries, workload) for past in pasts))
    catalogs = {table.file for past in pasts for table in past.tables if table.is_system}
    trace = await read_trace(wal, pasts[1].database, catalogs)

    planned = [one for one in recorded if (plan := before.plans.get(one.statement.id)) and not plan.error]
    # Postgres makes the queries of foreign keys anew, so they can wait for a lock, but cannot break.
    recorded, checked = ([one for one in own if not is_foreign_key_check(one.statement.text)] for own in (recorded, planned))
    calls = sum(one.calls for one in recorded)
    share = sum(one.calls for one in checked) / calls if calls else None
    transactions = await _transactions(trace, planned, workload, before, after)
    findings = [finding for _, finding in transactions] + await _doubts(trace, before, after, order)
    sizes = await after.catalog.sizes({oid for one in after.plans.values() if not one.error for oid in after.scanned(one)})
    findings += (finding for one in checked for finding in compare(one, workload, before, after, sizes))
    doubts = list(workload.missing)
    if workload.branch and not recorded:
        doubts.append(
            f"{workload.branch} has no recorded statement in {order.database}: name another branch, or check only the locks"
        )
    elif workload.branch and (not checked or (share is not None and share < _CALLS_MIN)):
        doubts.append(f"less than {_CALLS_MIN * 100:.0f} % of the calls could be checked: the notes say why")
    findings += (Finding("incomplete", "unchecked", "", [text]) for text in doubts)
    findings += hazards(recorded, workload, before, after) if workload.branch else []
    findings += [Finding("warn", "unchecked", "", [FULL])] * workload.was_full
    findings += (Finding("note", "unchecked", "", [text]) for text in order.notes)

    findings.sort(key=lambda one: get_args(Level).index(one.level))
    worst = findings[0].level if findings else "note"
    verdict = worst if worst in ("fail", "incomplete") else "pass"
    check = Check(verdict, findings, [one for one, _ in transactions], len(recorded), len(checked), share)  # type: ignore[arg-type]
    write_check(check, order.limit, _share(check, workload))
    return check
