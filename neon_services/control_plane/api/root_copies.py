"""Turns a new branch into a schema-only or masked one: a root timeline that a job fills from a disposable child."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from neon_services.control_plane.api.services import SETTLE_S, Services
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.nodes.filling import LEASE_S, FillingWork
from neon_services.control_plane.reconcile.removal import abandon_filling
from neon_services.control_plane.state.catalogs import Catalog
from neon_services.control_plane.state.model import Branch, Endpoint, Filling, Project, Refused, State, Timeline
from neon_services.control_plane.state.passwords import choose_passwords, take_over
from neon_services.control_plane.state.placement import choose_safekeepers
from neon_services.ground.errors import NeonError
from neon_services.ground.ids import TimelineId
from neon_services.ground.supervision import report_failure
from neon_services.protocols.branch_copy import Rule

log = logging.getLogger(__name__)

COPIES_MAX = 4  #: how many copies one project may make at a time
_UNITS_MIN = 1.0
_running: set[asyncio.Task[None]] = set()  # the event loop keeps only weak references


class Masking(Struct):
    rules: list[Rule] | None  #: None: schema-only
    approved_columns: str | None = None  #: the digests of the columns that the approved rules cover
    covered_columns: str | None = None  #: the digests of the columns that rules from an earlier request cover
    refreshes: str = ""
    #: For a refresh: takes the finished copy's ID and catalog, and returns the change that replaces ``end_filling``.
    prepare: Callable[[str, Catalog], Awaitable[Callable[[Project], None]]] | None = None


class RootCopy:
    """The creation of one schema-only or masked branch. Its methods are the steps, in order."""

    _catalog: Catalog
    _source: Branch
    _like: Endpoint

    def __init__(self, services: Services, project_id: str, branch_id: str, rules: Masking | list[Rule] | None) -> None:
        self._services, self._project_id, self._branch_id = services, project_id, branch_id
        self._masking = rules if isinstance(rules, Masking) else Masking(rules)

    async def choose_passwords(self, copied: Catalog) -> Catalog:
        """Return the catalog of the copy, which shares no password with the parent."""
        roles = await asyncio.to_thread(choose_passwords, copied.roles, {}, {}, self._services.seal, protected=True)
        self._catalog = Catalog(roles, copied.databases)
        return self._catalog

    def replace_child(self, state: State, project: Project, child: Branch) -> Branch:
        """Return the new branch for a draft, in place of the ordinary child, which becomes the source.

        Raises Refused, NoRoom.
        """
        if len(project.fillings()) >= COPIES_MAX:
            raise Refused(423, f"{COPIES_MAX} branches of this project are being copied: try again when one is ready")
        major, timeline_id, now = project.timeline_major(child.timeline), str(TimelineId.generate()), time.time()
        project.timelines[timeline_id] = Timeline(
            choose_safekeepers(state), created_at=now, pg_version=major, is_copy=True, masking_rules=self._masking.rules
        )
        project.timelines[timeline_id].is_approved = self._masking.approved_columns is not None
        self._source, self._like = child, Endpoint(self._branch_id, "", 0, 0)
        if primary := project.endpoints.get(project.primary_of(child.parent) or ""):
            self._like.compute_units, self._like.preload = max(primary.compute_units, _UNITS_MIN), primary.preload
        # The changes that are due have the parent's verifiers, so only the source applies them.
        branch = replace(child, timeline=timeline_id, parent="", parent_lsn="", parent_time="", catalog_changes={})
        branch.inherited_settings = dict(child.inherited_settings)
        branch.filling = Filling(child.timeline, now + LEASE_S + SETTLE_S, self._masking.refreshes)
        take_over(branch, self._catalog.roles, "copy")
        return branch

    async def fill(self, operation_id: str) -> None:
        """Start the copy, and wait for a short one. Raises Refused when it has failed by then."""
        task = asyncio.create_task(self._fill_or_delete())
        _running.add(task)
        task.add_done_callback(_running.discard)
        await asyncio.wait([task], timeout=SETTLE_S)
        operation = self._services.log.state.project(self._project_id).operations.get(operation_id)
        if operation is not None and operation.error:
            raise Refused(operation.error_status, operation.error)

    async def _fill_or_delete(self) -> None:
        services = self._services
        work = FillingWork(
            services.log, services.nodes, services.timelines, services.computes, self._project_id, self._branch_id
        )
        try:
            prepare = self._masking.prepare and partial(self._masking.prepare, self._branch_id, self._catalog)
            approved, covered = self._masking.approved_columns, self._masking.covered_columns
            await work.run(self._source, self._like, covered if approved is None else approved, prepare)
        except NodeError as error:
            await self._delete(error.reason, 503 if error.may_pass else 422)
        except NeonError as error:
            await self._delete(str(error), error.status if isinstance(error, Refused) else 503)
        except Exception as error:  # the client waits for the operation, whatever it was
            report_failure("branch copy", error)
            await self._delete(f"internal error: {type(error).__name__}", 500)
        services.reconciler.hurry()

    async def _delete(self, reason: str, status: int) -> None:
        def delete(state: State) -> None:
            abandon_filling(state.stored_project(self._project_id), self._branch_id, reason, status)

        log.warning("the copy into branch %s failed: %s", self._branch_id, reason)
        try:
            await self._services.log.decide(f"the copy into {self._branch_id} has failed", delete)
        except NeonError as error:
            log.warning("branch %s is deleted when its lease expires: %s", self._branch_id, error)
