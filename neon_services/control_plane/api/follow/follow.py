"""A project whose main branch follows an outside Postgres: its creation, its status, and the cutover."""

import logging
import re
import time
from typing import Annotated, Any, Literal, NotRequired, TypedDict

import msgspec
from aiohttp import web
from msgspec import Meta

from neon_services.control_plane.api import resources, responses
from neon_services.control_plane.api.authorization import STATE
from neon_services.control_plane.api.catalog import add_role
from neon_services.control_plane.api.copies import Point, branch_off
from neon_services.control_plane.api.follow.rehearsal import rehearse
from neon_services.control_plane.api.follow.source_lag import verified_lsn
from neon_services.control_plane.api.follow.source_state import latest, take_latest
from neon_services.control_plane.api.imports import (
    add_imported_project,
    check_computes,
    check_source,
    free_owner_name,
    libraries_to_preload,
    needed_libraries,
)
from neon_services.control_plane.api.middleware import format_time, read_body
from neon_services.control_plane.api.postgres_settings import configure
from neon_services.control_plane.api.services import Services, add_operation
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.nodes.followers import seal_login
from neon_services.control_plane.reconcile.following import how_to_release, status_of
from neon_services.control_plane.reconcile.fresh_copies import FreshCopyWork
from neon_services.control_plane.state.catalogs import catalog_of
from neon_services.control_plane.state.configuration import libraries_of
from neon_services.control_plane.state.drafts import make_draft
from neon_services.control_plane.state.fresh_copies import remove_copy_branch
from neon_services.control_plane.state.history import replace_timeline
from neon_services.control_plane.state.ids import new_id
from neon_services.control_plane.state.model import Missing, Project, Refused, State
from neon_services.control_plane.state.passwords import known_password, take_over
from neon_services.control_plane.state.placement import choose_compute_host, choose_pageserver
from neon_services.control_plane.state.sources import Follow
from neon_services.ground.errors import NeonError
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.lsn import format_lsn
from neon_services.ground.openapi import route
from neon_services.ground.pgtime import precise_time
from neon_services.ground.validation import about
from neon_services.protocols import follow as protocol
from neon_services.protocols.follow import (
    Comparison,
    Consent,
    Exclusions,
    Login,
    Order,
    Report,
    SslMode,
    Survey,
    Verify,
    default_sslmode,
)
from neon_services.source.consent import judge_source

log = logging.getLogger(__name__)

_ONLY_PHYSICAL = (
    "logical replication copies no passwords, builds its own indexes and copies unlogged tables: omit those options"
)

Method = Literal["physical", "logical"]


class NewLogin(Login, frozen=True):
    """The connection parameters of the source."""

    sslmode: Annotated[SslMode | None, about("Defaults to require, and on loopback to prefer.")] = None  # type: ignore[assignment]


class FollowBody(msgspec.Struct, forbid_unknown_fields=True):
    """The request to create a project that follows an outside Postgres."""

    name: Annotated[str, about("Of the new project.")]
    source: NewLogin
    method: Method = "physical"
    slot: Annotated[str, about("The name of the slot that is made at the source. Defaults to a random one.")] = ""
    max_rate_mb: Annotated[int, Meta(ge=0, le=1024), about("MiB a second of a physical first copy. 0 is no limit.")] = 0
    exclude: Exclusions = Exclusions()
    accept: Consent = Consent()


class SourceChange(msgspec.Struct, forbid_unknown_fields=True):
    """The request to change a following project's connection to its source, or what the operator accepts."""

    source: Annotated[dict[str, Any], about("The fields that change, such as host. Without any, it tries again.")] = {}
    accept: Annotated[Consent | None, about("Adds to what was accepted before.")] = None


class CutoverBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of POST; it may be absent."""

    dry_run: Annotated[bool, about("Only check, and list the warnings.")] = False
    force: Annotated[bool, about("Do not wait for the source or a comparison. Commits that have not arrived are lost.")] = False


class FollowStatus(TypedDict):
    branch_id: str
    method: Method
    host: Annotated[str, about("The source's hosts.")]
    slot: str
    state: protocol.State
    message: Annotated[str, about("Why it waits, copies again or has stopped, and what to do. It may be empty.")]
    copied_bytes: Annotated[int, about("Of the first or a fresh copy, while that runs.")]
    total_bytes: Annotated[int, about("An estimate of that copy's size.")]
    lag_bytes: int
    lag_seconds: float
    slot_bytes: Annotated[int, about("WAL that the slot holds at the source.")]
    copied_at: NotRequired[Annotated[resources.Time, about("The first time that can be branched. Absent until then.")]]
    comparison: NotRequired[Comparison]


class FollowResult(TypedDict):
    follow: FollowStatus


class FollowingProject(FollowResult):
    project: resources.Project
    warnings: list[str]


class CutoverResult(resources.Operations):
    warnings: list[str]
    lsn: NotRequired[Annotated[str, about("The end of the source's WAL that has arrived.")]]
    last_commit_at: NotRequired[Annotated[resources.Time, about("The time of the last commit that has arrived.")]]
    connection_uri: NotRequired[str]


def _follow_of(project: Project) -> Follow:
    if project.follow is None:
        raise Missing(f"project {project.name} follows no source")
    return project.follow


def _check_login(login: Login) -> None:
    try:
        login.addresses()
    except ValueError as error:
        raise Refused(422, f"source.{error}") from None
    if login.sslmode.startswith("verify") and not login.sslrootcert:
        raise Refused(422, f"sslmode {login.sslmode} needs sslrootcert: the certificate of the source's CA, or the word system")
    if login.sslrootcert not in ("", "system") and "-----BEGIN CERTIFICATE-----" not in login.sslrootcert:
        raise Refused(422, "source.sslrootcert must be the text of PEM certificates, or the word system")


def _check_logical_consent(accept: Consent) -> None:
    if accept != Consent(start_jobs=accept.start_jobs, drop_mapping_options=accept.drop_mapping_options):
        raise Refused(422, _ONLY_PHYSICAL)


def _has_jobs(project: Project, follow: Follow) -> bool:
    preloads = project.preload, *(endpoint.preload for endpoint in project.endpoints_of(follow.branch).values())
    return any("pg_cron" in libraries_of(preload) for preload in preloads)


def _check_forced_jobs(project: Project, follow: Follow, wish: CutoverBody) -> None:
    """Refuse a forced cutover that would start jobs, because nothing shows that the source has stopped running them."""
    if wish.force and _has_jobs(project, follow) and not (follow.consent or Consent()).start_jobs:
        raise Refused(
            422,
            "the cutover starts the source's pg_cron jobs here, so each runs twice if the source still runs: make sure that it "
            f"does not, and confirm that with `neon-admin source {project.name} --start-jobs`",
        )


def _refusal(report: Report) -> str:
    """Return the obstacle to a cutover that waiting will not remove, or ""."""
    if report.comparison is None:
        return ""
    if report.comparison.different and report.comparison.state != "running":
        tables = ", ".join(report.comparison.different[:5])
        return f"the rows of {tables} differ from the source's: make a fresh copy with `neon-admin verify-source NAME --recopy`"
    return ""


class FollowWork:
    """The operations on following projects that ``/api/v2`` and neon-admin share.

    All raise Refused, Missing, NodeError, NoRoom.
    """

    def __init__(self, services: Services) -> None:
        self._services = services

    async def create(self, wish: FollowBody) -> FollowingProject:
        services, tenant, is_logical = self._services, str(TenantId.generate()), wish.method == "logical"
        slot, state, project_id = wish.slot or f"neon_{tenant[:12]}", await services.log.read(), new_id()
        login = Login(
            **msgspec.structs.asdict(wish.source) | {"sslmode": wish.source.sslmode or default_sslmode(wish.source.host)}
        )
        _check_login(login)
        if not re.fullmatch("[a-z0-9_]{1,63}", slot):
            raise Refused(422, "slot may have a-z, 0-9 and _, at most 63 of them")
        if is_logical and not wish.source.dbname:
            raise Refused(422, "logical replication copies one database: give its name as dbname")
        if is_logical and wish.max_rate_mb:
            raise Refused(422, "only a physical first copy can be throttled: omit the rate")
        if not is_logical and wish.exclude != Exclusions():
            raise Refused(422, "physical replication copies the whole server: exclude nothing, or use logical replication")
        if is_logical:
            _check_logical_consent(wish.accept)
        order = Order("inspect", login, slot, is_logical, exclusions=wish.exclude)
        report = await services.followers.inspect(state, order)
        facts, timeline = report.facts, str(TimelineId.generate())
        assert facts is not None
        await check_computes(services, state, facts.pg_version, facts.locales, facts.settings)
        libraries = await libraries_to_preload(
            services, state, facts.pg_version, facts.libraries, None if is_logical else wish.accept
        )
        warnings = list(report.warnings)
        if not is_logical:  # unlogged tables are empty on any branch, so only a cutover would lose their rows
            survey = report.survey or Survey()
            warnings += check_source(report.logins, Survey(mismatches=survey.mismatches), wish.accept)
            if lost := judge_source(None, Survey(survey.unlogged), wish.accept)[0]:
                warnings.append(f"a cutover will be refused, because {lost}")
        ids = project_id, new_id("br-"), new_id("ep-")

        def create(draft: State) -> None:
            now = time.time()
            project = Project(wish.name, tenant, facts.pg_version, now, now, choose_pageserver(draft))
            branch = add_imported_project(draft, project, ids, timeline, facts.settings, libraries)
            add_role(branch, owner := free_owner_name(facts.owners), services.seal)
            project.follow = Follow(
                branch=ids[1],
                timeline=timeline,
                login=seal_login(login, services.seal, tenant),
                slot=slot,
                compute_host=choose_compute_host(draft, facts.pg_version),
                owner=owner,
                database=facts.database,
                is_logical=is_logical,
                system_id=facts.system_id,
                max_rate_mb=wish.max_rate_mb,
                exclusions=facts.exclusions,
                taken_settings=facts.settings,
                logins=report.logins,
                survey=report.survey,
                consent=wish.accept,
            )

        await services.change(project_id, f"project {wish.name} follows a source", create)
        project = responses.project(project_id, services.log.state.project(project_id), services.front)
        return {"project": project, "warnings": warnings, **self.status(project_id)}

    def status(self, project_id: str) -> FollowResult:
        project = self._services.log.state.project(project_id)
        follow = _follow_of(project)
        status = status_of(self._services.followers, project_id, project, follow)
        body: FollowStatus = {
            "branch_id": follow.branch,
            "method": "logical" if follow.is_logical else "physical",
            "host": follow.login.host,
            "slot": follow.slot,
            "state": status.state,
            "message": status.message,
            "copied_bytes": status.report.copied_bytes,
            "total_bytes": status.report.total_bytes,
            "lag_bytes": status.report.lag_bytes,
            "lag_seconds": round(status.lag_s, 3),
            "slot_bytes": status.report.slot_bytes,
        }
        if status.report.comparison is not None:
            body["comparison"] = msgspec.to_builtins(status.report.comparison)
        return {"follow": body | {"copied_at": format_time(follow.copied_at + 1)} if follow.copied_at else body}

    async def update(self, project_id: str, wish: SourceChange) -> FollowResult:
        state = await self._services.log.read()
        project = state.project(project_id)
        known = _follow_of(project)
        old = self._services.followers.login_of(project, known)
        if unknown := wish.source.keys() - set(Login.__struct_fields__):
            raise Refused(422, f"source has no field {min(unknown)!r}")
        try:
            login = msgspec.convert(msgspec.structs.asdict(old) | wish.source, Login)
        except msgspec.ValidationError as error:
            raise Refused(422, f"source: {error}") from None
        if login.host != old.host and old.sslmode == "prefer" and "sslmode" not in wish.source:
            login = msgspec.structs.replace(login, sslmode=default_sslmode(login.host))
        _check_login(login)
        if known.is_logical and wish.accept is not None:
            _check_logical_consent(wish.accept)
        if known.is_logical and login.dbname != old.dbname:
            raise Refused(422, "the database of logical replication cannot be changed: follow it in another project")
        if wish.source:
            check = Order("inspect", login, known.slot, known.is_logical, known.system_id, is_copied=True)
            check = msgspec.structs.replace(check, subscriber_id=known.subscriber_id if known.copied_at else 0)
            await self._services.followers.inspect(state, check)

        def update(state: State) -> None:
            follow = _follow_of(state.project(project_id))
            follow.login, follow.stopped, follow.is_released = seal_login(login, self._services.seal, project.tenant), "", False
            follow.attempt += not wish.source and wish.accept is None
            if (more := wish.accept) is not None:
                had = follow.consent or Consent()
                follow.consent = Consent(
                    sorted({*had.allow_login, *more.allow_login}),
                    sorted({*had.discard_unlogged, *more.discard_unlogged}),
                    had.rebuild_indexes or more.rebuild_indexes,
                    sorted({*had.drop_library, *more.drop_library}),
                    had.start_jobs or more.start_jobs,
                    had.drop_mapping_options or more.drop_mapping_options,
                )

        await self._services.change(project_id, f"change the source of {project_id}", update)
        return self.status(project_id)

    async def verify(self, project_id: str, wish: Verify) -> FollowResult:
        project = (await self._services.log.read()).project(project_id)
        if not (follow := _follow_of(project)).is_logical:
            raise Refused(422, "only logical replication is compared: physical replication copies the source's pages and WAL")
        if not (follow.copied_at and project.is_following):
            raise Refused(422, "rows are compared only from the end of the first copy until following ends")
        if follow.fresh_copy is not None:
            raise Refused(423, f"a fresh copy is being made, because {follow.fresh_copy.reason}")
        await self._services.followers.ask(project_id, verify=wish)
        return self.status(project_id)

    async def cut_over(self, project_id: str, wish: CutoverBody) -> CutoverResult:
        services = self._services
        project = (await services.log.read()).project(project_id)
        follow = _follow_of(project)
        if follow.ended_at:
            raise Refused(409, f"project {project.name} has been cut over already")
        status = status_of(services.followers, project_id, project, follow)
        if not follow.copied_at:
            cause = status.message or "wait for it"
            raise Refused(422, f"the first copy is not complete, so there is nothing to cut over to: {cause}")
        if follow.fresh_copy is not None and (not wish.force or follow.fresh_copy.is_unverified):
            raise Refused(423, status.message)
        is_stuck = status.state == "stopped" or (wish.dry_run and follow.is_logical and status.state == "waiting")
        if is_stuck and not wish.force:
            raise Refused(
                422, f"following has stopped: {status.message}. To go on with the commits that have arrived, force it"
            )
        if wish.dry_run:
            interruption = [f"the follower is {status.state}: {status.message}"] if status.message else []
            return {"warnings": interruption + await self._check(project_id, project, wish), "operations": []}
        _check_forced_jobs(project, follow, wish)
        obstacle, refusal, warnings = follow.stopped, "", []
        try:
            if follow.fresh_copy is not None:
                obstacle = status.message
            elif not follow.stopped:
                if wish.force and follow.is_logical:  # the next question waits for no commit while rows are not compared
                    await services.followers.ask(project_id, "sync")
                report = await services.followers.ask(project_id, "cutover")
                obstacle, refusal, warnings = report.obstacle, _refusal(report), list(report.warnings)
                if report.outdated:  # the branch is about to go back to its last verified state
                    raise Refused(423, f"a fresh copy is being made, because {report.outdated}")
        except NodeError as error:
            obstacle = f"the follower does not answer: {error.reason}"
        warnings += await self._check_final_losses(project_id, project, wish, "" if refusal else obstacle)
        if reason := refusal or obstacle:
            if not wish.force:
                raise Refused(422 if refusal else 423, reason)
            lacking = "later commits and the unlogged rows" if follow.is_logical else "later commits"
            warnings.insert(0, f"the cutover was forced, so {lacking} of the source are not here ({reason})")
        warnings += await self._check_final_jobs(project_id, project, wish)
        return await self._switch(project_id, project, follow, warnings, is_forced=bool(reason))

    async def _check_final_losses(self, project_id: str, project: Project, wish: CutoverBody, obstacle: str) -> list[str]:
        """Refuse a cutover that would lose something, unless it is forced. ``obstacle`` is what it still waits for."""
        try:
            lost, _ = await self._judge(project_id, project)
        except NodeError as error:
            if wish.force or not obstacle:
                raise
            # The source may be down already, so the client must go on waiting while the storage recovers.
            raise Refused(423, f"{obstacle}; the storage does not answer: {error.reason}") from error
        if lost and not wish.force:
            raise Refused(422, lost)
        return [f"the cutover was forced, although {lost}"] if lost else []

    async def _check_final_jobs(self, project_id: str, project: Project, wish: CutoverBody) -> list[str]:
        """Rehearse a physical cutover with pg_cron again: a client may skip the check, and jobs may change after it."""
        follow = _follow_of(project)
        if follow.is_logical or not _has_jobs(project, follow):
            return []
        settings = next((endpoint.pg_settings for endpoint in project.endpoints_of(follow.branch).values()), {})
        if (failure := await rehearse(self._services, project_id, follow, settings)) and not wish.force:
            raise Refused(422, f"{failure}. Start the source again and remove the cause, or force the cutover")
        return [f"the cutover was forced, although {failure}"] if failure else []

    async def _check(self, project_id: str, project: Project, wish: CutoverBody) -> list[str]:
        """Check the cutover, and return its warnings.

        Whatever would stop it, or make the first start slow or fail, must show before the source is stopped.
        """
        services, follow, warnings, refusal = self._services, _follow_of(project), [], ""
        await services.catalog(project_id, follow.branch)  # the pageserver keeps up
        try:
            if project.is_following and follow.fresh_copy is None:
                report = await services.followers.ask(project_id, "check")
                if report.outdated:
                    raise Refused(423, f"a fresh copy is being made, because {report.outdated}")
                warnings, refusal = list(report.warnings), report.obstacle or _refusal(report)
                if report.comparison is not None and report.comparison.state in ("none", "running", "failed"):
                    warnings.append("the rows have yet to be compared with the source's: keep it writable until they are")
        except NodeError as error:
            warnings = [f"the follower does not answer: {error.reason}"]
        lost, more = await self._judge(project_id, project)
        if (refusal := refusal or lost) and not wish.force:
            raise Refused(422, refusal)
        warnings += more
        trial = make_draft(services.log.state).project(project_id)
        if not wish.force:
            take_latest(trial, latest(services, project_id, follow))
        settings: dict[str, str] = {}
        for endpoint in trial.endpoints_of(follow.branch).values():
            settings = endpoint.pg_settings
            await check_computes(services, services.log.state, project.pg_version, [], settings)
        if not follow.is_logical and (refusal := await rehearse(services, project_id, follow, settings)) and not wish.force:
            raise Refused(422, f"{refusal}. Remove the cause and check again, or force the cutover")
        return [refusal, *warnings] if refusal else warnings

    async def _judge(self, project_id: str, project: Project) -> tuple[str, list[str]]:
        """Return what a cutover would lose without the operator's consent, and the warnings."""
        follow = latest(self._services, project_id, _follow_of(project))
        survey, consent = follow.survey or Survey(), follow.consent or Consent()
        loaded = libraries_of(project.preload)
        lacking = ", ".join(name for name in needed_libraries(survey.libraries, consent) if name not in loaded)
        if not follow.is_logical:  # the follower's last look at the source may be minutes old
            stored = await self._services.timelines.unlogged(self._services.log.state, project, follow.timeline)
            survey = Survey(sorted({*survey.unlogged, *stored}), survey.mismatches)
        lost, warnings = judge_source(follow.logins, survey, consent)
        if lacking and not lost:
            lost = (
                f"the source preloads {lacking}, unlike the project: add each to its preload_libraries, or pass --drop-library"
            )
        return lost and f"{lost}. `neon-admin source {project.name}` takes these options", warnings

    async def _switch(
        self, project_id: str, project: Project, follow: Follow, warnings: list[str], *, is_forced: bool
    ) -> CutoverResult:
        services, go_back = self._services, None
        if is_forced and (limit := verified_lsn(services, project_id, follow.timeline)):
            # The rows that have arrived since may lack their DDL or their large objects.
            work = FreshCopyWork(services.log, services.timelines, services.followers, project_id, project, follow)
            go_back = await work.way_back(Report(verified_lsn=limit))
        end = await services.timelines.last_commit(services.log.state, project, follow.timeline, may_wake=True)
        heard = services.followers.heard(project_id)
        arrived_lsn = heard.report.lsn  # a follower that restarts during the switch reports none
        follow = msgspec.structs.replace(latest(services, project_id, follow), consent=follow.consent or Consent())
        roles = None
        if not follow.is_logical:
            stored, holders = (
                await services.timelines.catalog(services.log.state, project, follow.timeline),
                follow.password_holders(),
            )
            if stored is not None and holders is not None:
                roles = catalog_of(project.branch(follow.branch), stored.with_passwords_of(holders)).roles

        def switch(state: State) -> str:
            changed, now = state.project(project_id), time.time()
            branch, draft = changed.branch(follow.branch), _follow_of(changed)
            if draft.ended_at:
                raise Refused(409, f"project {changed.name} has been cut over already")
            if draft.timeline != follow.timeline:
                raise Refused(423, "the branch has just got another copy of the source: try again")
            remove_copy_branch(changed, draft)
            if go_back is not None:
                go_back(state, changed, draft)
            draft.ended_at, draft.is_released, draft.fresh_copy, branch.updated_at = now, False, None, now
            if follow.is_logical:
                last = changed.timelines[draft.timeline]
                last.verified_lsn, last.followed_until = "", end if go_back is None else last.ancestor_lsn
            take_latest(changed, follow)
            take_over(branch, roles, "move")  # which also drops a logical follower's subscription
            if not follow.is_logical:
                replace_timeline(changed, branch, branch_off(state, changed, branch, Point(follow.timeline, end)), now)
            is_in_place = branch.timeline == follow.timeline
            return add_operation(changed, "apply_config" if is_in_place else "create_timeline", branch=follow.branch)

        try:
            operation = await configure(services, project_id, f"cut project {project_id} over", switch)
        except Refused as error:  # production is down by now, so a bad setting must not stop the cutover
            warnings.append(f"the endpoint has not got the source's latest settings: {error}")
            follow.settings = None
            operation = await configure(services, project_id, f"cut project {project_id} over", switch)
        result: CutoverResult = {"warnings": warnings, "operations": services.operations(project_id, [operation])}
        try:
            await self._start(project_id, follow, result)
            arrived = heard.complete_at or None
            if not follow.is_logical:
                arrived = await services.timelines.commit_time(services.log.state, project, follow.timeline, end)
            result |= {"last_commit_at": precise_time(arrived)} if arrived else {}
        except NeonError as error:
            warnings.append(f"the branch is writable, but its endpoint has not started: {error}")
        if not follow.is_logical:
            warnings.append(how_to_release(follow))
        return result | {"lsn": format_lsn(arrived_lsn) if follow.is_logical else end}

    async def _start(self, project_id: str, follow: Follow, result: CutoverResult) -> None:
        services = self._services
        project = services.log.state.project(project_id)
        if (endpoint_id := project.primary_of(follow.branch)) is None or project.endpoints[endpoint_id].disabled:
            return
        role = project.branch(follow.branch).roles.get(follow.owner)
        if password := role and known_password(follow.owner, role, services.seal):
            result["connection_uri"] = services.front.uri(endpoint_id, follow.owner, password, follow.database)
        await services.computes.wake(project_id, endpoint_id, services.log.state)


class FollowHandlers:
    def __init__(self, services: Services) -> None:
        self._work = FollowWork(services)

    def routes(self) -> list[web.RouteDef]:
        return [
            web.post("/projects/follow", self.create),
            web.get("/projects/{project}/follow", self.get),
            web.patch("/projects/{project}/follow", self.update),
            web.post("/projects/{project}/follow/verify", self.verify),
            web.post("/projects/{project}/cutover", self.cut_over),
        ]

    @route(role="admin", body=FollowBody, status=201, errors=[409])
    async def create(self, request: web.Request) -> FollowingProject:
        """Create a project whose main branch follows an outside Postgres."""
        return await self._work.create(await read_body(request, FollowBody))

    @route(role="viewer")
    async def get(self, request: web.Request) -> FollowResult:
        """Get the state of following."""
        request[STATE].project(request.match_info["project"])
        return self._work.status(request.match_info["project"])

    @route(role="admin", body=SourceChange)  # an owner could have the password sent to any host
    async def update(self, request: web.Request) -> FollowResult:
        """Check and change the source's address or login, or try again after following has stopped."""
        return await self._work.update(request.match_info["project"], await read_body(request, SourceChange))

    @route(role="admin", body=Verify, errors=[423])
    async def verify(self, request: web.Request) -> FollowResult:
        """Begin to compare the rows with those of a logical source, unless that runs. The state of following has the result."""
        return await self._work.verify(request.match_info["project"], await read_body(request, Verify))

    @route(role="admin", body=CutoverBody, errors=[409, 423])
    async def cut_over(self, request: web.Request) -> CutoverResult:
        """End following and make the branch writable. The status is 423 until the source has stopped: repeat the request."""
        return await self._work.cut_over(request.match_info["project"], await read_body(request, CutoverBody))
