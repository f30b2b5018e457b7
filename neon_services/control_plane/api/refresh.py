"""Refreshes a masked or schema-only branch in place, on demand and on a schedule.

The new copy is made as a branch of its own. The decision that completes it gives its timeline to the old branch, so a failure
changes nothing. Children go on from the old timeline.

Invariants: a wildcard keeps only the columns that existed when it was given. A protected branch gives no column that an owner
has not approved or named, unless the request has the wildcard.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Annotated

import msgspec
from aiohttp import web

from neon_services.control_plane.api.authorization import CALLER, project_of, require_use
from neon_services.control_plane.api.branches import BranchHandlers, BranchResult, BranchWish, NewBranchBody
from neon_services.control_plane.api.endpoints import EndpointHandlers
from neon_services.control_plane.api.masking import check_rules
from neon_services.control_plane.api.middleware import read_body
from neon_services.control_plane.api.root_copies import Masking
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.reconcile.removal import check_unprotected
from neon_services.control_plane.state.catalog_changes import abandon_changes
from neon_services.control_plane.state.catalogs import Catalog
from neon_services.control_plane.state.history import replace_timeline
from neon_services.control_plane.state.model import Project, Refused, State
from neon_services.control_plane.state.passwords import choose_passwords, recorded_verifiers, take_over
from neon_services.control_plane.state.rights import is_restricted
from neon_services.ground.errors import NeonError
from neon_services.ground.openapi import route
from neon_services.ground.validation import about
from neon_services.protocols.branch_copy import ANY, Rule

log = logging.getLogger(__name__)

_PERIOD_S = 5.0


class RefreshRules(msgspec.Struct, forbid_unknown_fields=True):
    """The body of POST; it may be absent."""

    masking_rules: Annotated[
        list[Rule], about("Defaults to the branch's own; if those were approved, to the approved ones.")
    ] = []


class RefreshSchedule(msgspec.Struct, forbid_unknown_fields=True):
    """The schedule on which a masked or schema-only branch is refreshed."""

    interval_seconds: Annotated[
        Annotated[int, msgspec.Meta(ge=3600, le=366 * 86400)] | None, about("From now on. Null: never.")
    ]


def _masking(project: Project, branch_id: str, rules: list[Rule], *, is_unattended: bool = False) -> Masking:
    """Return the masking for a refresh of the branch. Raises Refused if the branch cannot be refreshed with these rules."""
    branch = project.branch(branch_id)
    root, source = project.copied_root(branch.timeline), project.branches.get(branch.source)
    if root is None or (source and project.share_copy(branch.timeline, source.timeline)):
        raise Refused(422, f"branch {branch.name} is not itself a masked or schema-only copy: reset it from its parent instead")
    if source is None:
        raise Refused(422, f"the branch that {branch.name} was copied from is deleted or unknown: create a new copy")
    own = rules or root.masking_rules
    if (
        own is not None
        and source.approved_rules is not None
        and (own == source.approved_rules or (root.is_approved and not rules))
    ):
        return Masking(source.approved_rules, source.approved_columns)
    if not rules and is_restricted(project, branch.source):
        if any(ANY in rule.path for rule in own or ()) or (is_unattended and root.is_approved):
            fix = "an owner must approve them first, or refresh it with masking_rules"
            raise Refused(422, f"the rules of {branch.name} could copy new columns of its protected source unseen: {fix}")
        if is_unattended and not branch.refresh_was_allowed:
            raise Refused(403, f"{source.name} is protected: ask an owner to set the schedule")
    if rules or not any(ANY in rule.path for rule in own or ()):
        return Masking(own)
    if root.covered_columns is None:
        fix = "review the source's columns, and refresh it with masking_rules"
        raise Refused(422, f"it is unknown which columns existed when the wildcards of {branch.name} were given: {fix}")
    return Masking(own, covered_columns=root.covered_columns)


class RefreshHandlers:
    def __init__(self, services: Services, branches: BranchHandlers) -> None:
        self._services, self._branches = services, branches

    def routes(self) -> list[web.RouteDef]:
        branch = "/projects/{project}/branches/{branch}"
        return [web.post(f"{branch}/anonymize", self.refresh), web.put(f"{branch}/refresh_schedule", self.schedule)]

    def _authorized(self, request: web.Request, rules: list[Rule]) -> Masking:
        """Return the masking for a refresh that the caller may run.

        The key of a branch may refresh it under the approval, although it does not see the source.
        """
        project, branch_id = project_of(request), request.match_info["branch"]
        masking = _masking(project, branch_id, rules)
        if masking.approved_columns is None or rules:
            is_covered = masking.rules is None or masking.approved_columns is not None
            require_use(request, project.branch(branch_id).source, may_be_masked=is_covered)
        return masking

    @route(role="developer", body=RefreshRules, errors=[423, 501])
    async def refresh(self, request: web.Request) -> BranchResult:
        """Refresh a masked or schema-only branch from its source.

        It keeps its ID, endpoints, passwords and keys, and loses what was written to it.
        """
        project_id, branch_id = request.match_info["project"], request.match_info["branch"]
        check_rules(rules := (await read_body(request, RefreshRules)).masking_rules)
        operations = await self.begin(project_id, branch_id, self._authorized(request, rules), request[CALLER].name)
        return {
            "branch": self._branches.describe(project_id, branch_id),
            "operations": self._services.operations(project_id, operations),
        }

    @route(role="developer", body=RefreshSchedule)
    async def schedule(self, request: web.Request) -> BranchResult:
        """Refresh a masked or schema-only branch regularly."""
        project_id, branch_id = request.match_info["project"], request.match_info["branch"]
        interval_s = (await read_body(request, RefreshSchedule)).interval_seconds or 0
        masking = self._authorized(request, []) if interval_s else Masking(None)

        def change(state: State) -> None:
            project = state.project(project_id)
            branch = project.branch(branch_id)
            branch.refresh_interval_s, branch.refresh_at = interval_s, interval_s and time.time() + interval_s
            branch.refresh_was_allowed = is_restricted(project_of(request), branch.source) and masking.approved_columns is None
            if interval_s:
                _masking(project, branch_id, [], is_unattended=True)

        await self._services.log.decide(f"the refresh schedule of {branch_id}", change)
        return {"branch": self._branches.describe(project_id, branch_id), "operations": []}

    async def begin(self, project_id: str, branch_id: str, masking: Masking, creator: str) -> list[str]:
        """Start a refresh, and return its operations, which have finished if the copy is short. Raises Refused, NodeError."""
        project = self._services.log.state.project(project_id)
        branch = project.branch(branch_id)
        check_unprotected(branch, "it cannot be refreshed")
        if branch.filling or any(filling.refreshes == branch_id for filling in project.fillings().values()):
            raise Refused(423, f"branch {branch.name} is being copied already: try again when that has finished")

        async def prepare(copy_id: str, copied: Catalog) -> Callable[[Project], None]:
            recorded = recorded_verifiers(self._services.log.state.project(project_id).branch(branch_id))
            own = (await self._services.catalog(project_id, branch_id)).roles
            passwords = await asyncio.to_thread(choose_passwords, copied.roles, own, {}, self._services.seal, protected=True)

            def swap(draft: Project) -> None:
                if recorded_verifiers(draft.branch(branch_id)) != recorded:
                    raise Refused(423, "a role of the branch was changed meanwhile: try again")
                _swap(draft, branch_id, copy_id)
                take_over(draft.branch(branch_id), passwords, "copy")

            return swap

        wish = BranchWish(f"refresh of {branch_id}", branch.source, owners_only=True, init_source="schema-only")
        masking = msgspec.structs.replace(masking, refreshes=branch_id, prepare=prepare)
        operations = (await self._branches.create_branch(project_id, NewBranchBody(wish), masking, creator))[2]
        await self._services.reconciler.reconcile(project_id)
        return operations


def _swap(project: Project, branch_id: str, copy_id: str) -> None:
    branch, copy, now = project.branch(branch_id), project.branches.pop(copy_id), time.time()
    check_unprotected(branch, "it cannot be refreshed")
    if project.endpoints_of(copy_id) or (old := project.copied_root(branch.timeline)) is None:
        raise Refused(409, "the branch or its new copy was changed meanwhile: try again")
    old.lineage = project.timelines[copy.timeline].lineage = old.lineage or branch_id
    project.timelines[copy.timeline].created_at = now
    abandon_changes(project, branch, f"branch {branch.name} was refreshed first")
    replace_timeline(project, branch, copy.timeline, now)
    branch.databases, branch.catalog_changes, branch.inherited_settings = copy.databases, {}, copy.inherited_settings
    branch.copied_roles = sorted({*branch.copied_roles, *copy.copied_roles})
    branch.last_reset_at, branch.updated_at, branch.refresh_error = now, now, ""
    for endpoint in project.endpoints_of(branch_id).values():
        endpoint.must_stop = True


async def keep_refreshing(services: Services) -> None:
    """Run scheduled refreshes until cancelled. The control plane that advances a branch's next refresh time runs it."""
    handlers = RefreshHandlers(services, BranchHandlers(services, EndpointHandlers(services)))

    async def refresh(project_id: str, branch_id: str) -> None:
        def claim(state: State) -> bool:
            branch, now = state.project(project_id).branch(branch_id), time.time()
            if is_due := 0 < branch.refresh_at <= now:
                branch.refresh_at = now + branch.refresh_interval_s - (now - branch.refresh_at) % branch.refresh_interval_s
            return is_due

        def note(state: State) -> None:
            state.project(project_id).branch(branch_id).refresh_error = reason

        if await services.log.decide(f"the refresh of {branch_id} is due", claim):
            try:
                masking = _masking(services.log.state.project(project_id), branch_id, [], is_unattended=True)
                await handlers.begin(project_id, branch_id, masking, "")
            except NeonError as error:
                log.warning("the refresh of branch %s has failed: %s", branch_id, reason := str(error))
                await services.log.decide(f"the refresh of {branch_id} has failed", note)

    while True:
        await asyncio.sleep(_PERIOD_S)
        now = time.time()
        live = [(i, project) for i, project in services.log.state.peek() if not (project.deleting or project.recoverable_until)]
        for due in [
            (i, name) for i, project in live for name, branch in project.branches.items() if 0 < branch.refresh_at <= now
        ]:
            await refresh(*due)
