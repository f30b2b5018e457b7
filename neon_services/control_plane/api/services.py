"""The services that handlers of ``/api/v2`` use to record a decision, carry it out, and report the finished operations."""

import asyncio
import logging
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeVar

from neon_services.control_plane.api import resources, responses
from neon_services.control_plane.api.limits import Limits
from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.followers import Followers
from neon_services.control_plane.nodes.timelines import TimelineKeeper
from neon_services.control_plane.reconcile.diagnosis import Diagnosis
from neon_services.control_plane.reconcile.following import Following
from neon_services.control_plane.reconcile.plans import plan, unfinished
from neon_services.control_plane.reconcile.reconciler import Reconciler
from neon_services.control_plane.reconcile.usage_ledger import UsageLedger
from neon_services.control_plane.state.catalogs import Catalog, catalog_of
from neon_services.control_plane.state.endpoints import not_yet_stopped
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Action, Operation, Project, State
from neon_services.control_plane.state.secrets import PasswordSeal
from neon_services.ground.errors import NeonError

log = logging.getLogger(__name__)

T = TypeVar("T")

#: So long a request waits for its work; then the client gets operations that are still running, and waits for those.
SETTLE_S = 20.0
_LOGIN_PATIENCE_S = 10.0
PRELOAD_LIBRARIES = ("auto_explain", "pg_cron", "pg_prewarm", "pg_stat_statements")


def add_operation(project: Project, action: Action, *, branch: str = "", endpoint: str = "", done_since: float = 0) -> str:
    """Add to a draft an operation that a client may wait for, and return its ID.

    With ``done_since``, it began at that time and is finished already.
    """
    operation_id, now = str(uuid.uuid4()), time.time()
    project.operations[operation_id] = Operation(
        action=action, created_at=done_since or now, finished_at=now if done_since else 0, branch=branch, endpoint=endpoint
    )
    project.forget_old_operations()
    return operation_id


@dataclass(frozen=True, slots=True)
class Services:
    """The parts of the control plane that API handlers use."""

    log: ControlLog
    nodes: NodeClient
    timelines: TimelineKeeper
    computes: Computes
    reconciler: Reconciler
    seal: PasswordSeal
    front: responses.Front
    limits: Limits = field(default_factory=Limits)
    preload_libraries: tuple[str, ...] = PRELOAD_LIBRARIES  #: what projects may choose from
    usage: UsageLedger = field(default_factory=UsageLedger)
    diagnosis: Diagnosis | None = None
    key_uses: dict[str, float] = field(default_factory=dict)  #: the time of each key's last request, until the log has it
    followers: Followers = field(init=False)
    following: Following = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "followers", Followers(self.log, self.nodes, self.computes, self.seal))
        object.__setattr__(self, "following", Following(self.log, self.nodes, self.timelines, self.followers))

    async def change(self, project_id: str, what: str, change: Callable[[State], T], *, wakes: bool = False) -> T:
        """Decide, and do what that needs. Work that takes long, or fails for now, goes on in the background.

        ``wakes`` says that computes may have work even if no other node has.
        """

        def within_limits(draft: State) -> tuple[T, list[str]]:
            before = self.log.state.projects.get(project_id)
            result = change(draft)
            self.limits.check(self.log.state, draft, project_id)
            return result, before.public_endpoints() if before else []

        async def carry_out(deleted: dict[str, str]) -> None:
            try:
                if deleted:
                    await self.reconciler.stop_deleted(project_id, deleted)
                await self.reconciler.reconcile(project_id, has_just_decided=not deleted)
                await self.reconciler.start_restored(project_id)
            except NeonError as error:
                log.warning("%s continues in the background: %s", what, error)

        result, endpoints = await self.log.decide(what, within_limits)
        project = self.log.state.projects.get(project_id)
        if project is not None and (
            (deleted := not_yet_stopped(project, endpoints)) or wakes or plan(project) or unfinished(project)
        ):
            work = asyncio.ensure_future(carry_out(deleted))
            if (await asyncio.wait({work}, timeout=SETTLE_S))[0]:
                work.result()
        self.reconciler.hurry()
        return result

    def operations(self, project_id: str, ids: list[str]) -> list[resources.Operation]:
        """Return the operations of an answer, as they are now."""
        project = self.log.state.projects.get(project_id)
        known = project.operations if project is not None else {}
        return [
            responses.operation(project_id, operation_id, known[operation_id]) for operation_id in ids if operation_id in known
        ]

    def branch(self, project_id: str, project: Project, branch_id: str) -> resources.Branch:
        """Return a branch as the API shows it, with the usage and lost objects that the nodes have reported."""
        found = project.branch(branch_id)
        lost = self.usage.lost_objects(project_id, project, found.timeline)
        return responses.branch(project_id, branch_id, found, project, self.usage.of(project_id), lost)

    async def catalog(self, project_id: str, branch_id: str, state: State | None = None) -> Catalog:
        """Return the roles and databases that a branch has now. Raises Missing, NodeError."""
        state = state or self.log.state
        project = state.project(project_id)
        branch = project.branch(branch_id)
        return catalog_of(branch, await self.timelines.catalog(state, project, branch.timeline))

    async def catalog_for_login(self, project_id: str, branch_id: str) -> Catalog:
        """Return the branch's catalog, or the API's own records while the pageserver is unreachable.

        A running compute accepts logins without its pageserver.
        """
        try:
            async with asyncio.timeout(_LOGIN_PATIENCE_S):
                return await self.catalog(project_id, branch_id)
        except (NodeError, TimeoutError) as error:
            log.warning(
                "returning passwords of branch %s without checking that they are current: %s",
                branch_id,
                str(error) or "no answer in time",
            )
            return catalog_of(self.log.state.project(project_id).branch(branch_id), None)
