"""Changes of roles and databases that are due on a branch: what a compute is told, and what its answer means. Pure.

Invariants: a change stays in the log until a compute reports its outcome, and a compute applies each number once. A tentative
change alters the branch's records only when Postgres has applied it, so a refused one leaves nothing to undo.
"""

import logging
from collections.abc import Mapping

from msgspec.structs import replace

from neon_services.control_plane.state.default_branch import due_handover, timelines_of_others
from neon_services.control_plane.state.model import Branch, CatalogChange, Project, Role, Takeover
from neon_services.protocols.catalogs import Change, Outcome

log = logging.getLogger(__name__)


def due_changes(project: Project, branch: Branch) -> list[Change]:
    """Return the branch's due changes in order, for the specification of its compute."""
    found = [_change(int(number), change, branch) for number, change in branch.catalog_changes.items()]
    if (takeover := branch.takeover) is not None:
        found.append(
            Change(
                takeover.number,
                "take_over",
                verifiers=takeover.verifiers,
                verifier=takeover.other_verifiers,
                arrival=takeover.arrival,
                own_timelines=takeover.own_timelines,
                other_timelines=timelines_of_others(project, branch) if takeover.arrival == "move" else [],
            )
        )
    if (handover := due_handover(project, branch)) is not None:
        start = Change(handover.number, "start_acting", other_timelines=timelines_of_others(project, branch))
        found.append(start if handover.acts else Change(handover.number, "stop_acting"))
    return sorted(filter(None, found), key=lambda change: change.id)


def _change(number: int, change: CatalogChange, branch: Branch) -> Change | None:
    name, lenient = change.name, not change.tentative
    role, database = change.role or branch.roles.get(name), change.database or branch.databases.get(name)
    match change.kind:
        case "role" if login := change.login:
            return Change(number, "personal_login", name, owner=login.member_of, verifier=login.verifier, until=login.until)
        case "role" if role is not None:
            return Change(
                number,
                "create_role" if change.creates or lenient else "set_password",
                name,
                verifier=role.verifier,
                no_login=role.no_login,
                superuser=role.superuser,
                may_reach_host=change.may_reach_host or (lenient and role.superuser),
                lenient=lenient,
            )
        case "database" if database is not None:
            action = "create_database" if change.creates or lenient else "alter_database"
            return Change(number, action, name, owner=database.owner, lenient=lenient)  # type: ignore[arg-type]
        case "rename_db":
            owner = change.database.owner if change.database else ""
            return Change(number, "alter_database", name, new_name=change.new_name, owner=owner)
        case "delete_role":
            return Change(number, "delete_role", name, may_reach_host=change.may_reach_host or lenient)
        case "delete_db":
            return Change(number, "delete_database", name)
    return None  # a later change has deleted its object


def settle(project: Project, branch: Branch, outcomes: Mapping[int, Outcome]) -> None:
    """Take the changes that a compute has applied or refused out of a draft."""
    if branch.takeover is not None and branch.takeover.number in outcomes:
        project.finish(branch.takeover.operation)
        branch.takeover = None
    if branch.handover is not None and branch.handover.number in outcomes:
        project.finish(branch.handover.operation)
        branch.handover = None
    for number, change in sorted(branch.catalog_changes.items(), key=lambda item: int(item[0])):
        outcome = outcomes.get(int(number))
        if outcome is None and _change(int(number), change, branch) is not None:
            continue
        del branch.catalog_changes[number]
        if outcome is not None and outcome.message:
            log.warning("branch %s: Postgres refused the change of %s: %s", branch.name, change.name, outcome.message)
            project.finish(change.operation, outcome.message, outcome.status)
            continue
        record(branch, change)
        project.finish(change.operation)
        if change.first and outcome is not None:
            project.timelines[branch.timeline].first_lsn = outcome.lsn


def record(branch: Branch, change: CatalogChange) -> None:
    """Put a tentative change into the records of a branch in a draft."""
    if not change.tentative:
        return
    if change.kind in ("delete_db", "rename_db"):
        branch.databases.pop(change.name, None)
    if change.database is not None:
        branch.databases[change.new_name or change.name] = change.database
    if change.role is not None:
        branch.roles[change.name] = change.role
    if change.kind == "delete_role":
        deleted = branch.roles.pop(change.name, None)
        if deleted is not None and branch.parent and deleted.created_at < (branch.last_reset_at or branch.created_at):
            # The parent may still have its password, which a reset must not bring back (passwords.py).
            branch.roles[change.name] = Role(deleted.created_at, deleted.updated_at)


def copy_catalog(source: Branch, copy: Branch, *, of_the_past: bool) -> None:
    """Give a branch of a draft the records of the one that its data come from, and the changes that those data still lack."""
    due, takeover = dict(source.catalog_changes), source.takeover  # the two may be one branch
    copy.roles, copy.databases, copy.catalog_changes = dict(source.roles), dict(source.databases), {}
    copy.takeover = takeover and Takeover(takeover.number, takeover.verifiers, takeover.other_verifiers, "copy")
    for number, change in due.items():
        # What is about to be deleted was there in the past, and may be the reason to go back.
        if not change.login and (not of_the_past or (not change.tentative and change.kind in ("role", "database"))):
            record(copy, change)
            copy.catalog_changes[number] = replace(change, tentative=False, role=None, operation="")


def abandon_changes(project: Project, branch: Branch, reason: str) -> None:
    """Fail the operations of changes that clients wait for: the branch of a draft is deleted or gets other data."""
    for operation in branch.awaited():
        project.finish(operation, reason, 409)
    for due in (branch.takeover, branch.handover):
        if due is not None:
            due.operation = ""
    branch.catalog_changes = {number: change for number, change in branch.catalog_changes.items() if not change.operation}
