"""The usage of projects by hour, day or month, by Neon's route for consumption history."""

import itertools
import time
import uuid
from typing import Annotated, Literal, NotRequired, Required, TypedDict

from aiohttp import web

from neon_services.control_plane.api import resources
from neon_services.control_plane.api.authorization import CALLER, STATE
from neon_services.control_plane.api.middleware import format_time, page_query, query_number, read_time
from neon_services.control_plane.api.paging import page_of
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.consumption import GRANULARITIES, MONTHLY, Frame, Granularity
from neon_services.control_plane.state.model import Refused
from neon_services.ground.openapi import route
from neon_services.ground.validation import about

_PAGE = 10, 100  # default and maximum


class Consumption(TypedDict):
    timeframe_start: resources.Time
    timeframe_end: resources.Time
    active_time_seconds: int
    compute_time_seconds: int
    written_data_bytes: int
    data_transfer_bytes: int
    synthetic_storage_size_bytes: Annotated[int, about("At the end of the time frame, as the next.")]
    logical_size_bytes: int


class Period(TypedDict):
    period_id: str
    period_plan: resources.Placeholder
    period_start: Annotated[resources.Time, about("A period is a calendar month in UTC.")]
    period_end: NotRequired[Annotated[resources.Time, about("Absent for the present one.")]]
    consumption: list[Consumption]


class ProjectConsumption(TypedDict):
    project_id: str
    periods: list[Period]


class ConsumptionHistory(TypedDict):
    projects: list[ProjectConsumption]
    pagination: NotRequired[resources.Cursor]


class ConsumptionHandlers:
    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/consumption_history/projects", self.history)]

    @route(
        role="member",
        query={
            "from": Required[Annotated[resources.Time, about("Rounded down to the granularity.")]],
            "to": Required[resources.Time],
            "granularity": Required[
                Annotated[Literal["hourly", "daily", "monthly"], about("Kept for 168 hours, 60 days and 12 months.")]
            ],
            "project_ids": Annotated[str, about("Separated by commas. Defaults to all that the caller sees.")],
            **page_query(*_PAGE),
        },
        errors=[422],
    )
    async def history(self, request: web.Request) -> ConsumptionHistory:
        """Get the usage of projects by hour, day or month."""
        granularity, starts = _time_frames(request, now := time.time())
        state, caller = request[STATE], request[CALLER]
        wanted = {i.strip() for text in request.query.getall("project_ids", ()) for i in text.split(",")} - {""}
        for project_id in wanted:
            caller.require("viewer", project_id, state.projects.get(project_id))
            state.stored_project(project_id)
        keys = {
            i: project.created_at
            for i, project in state.peek()
            if not project.deleting and (i in wanted if wanted else caller.level_in(i, project) != "member")
        }
        page = page_of(keys, request.query.get("cursor"), query_number(request, "limit", *_PAGE), descending=False)
        projects: list[ProjectConsumption] = []
        for project_id in page.ids:
            history, first = self._services.usage.of(project_id).history, granularity.start_of(keys[project_id])
            frames = [history.at(granularity, start) for start in starts if start >= first]
            months = itertools.groupby(frames, lambda frame: MONTHLY.start_of(frame.start))
            periods = [_period(month, [_consumption(one, granularity) for one in found], now) for month, found in months]
            projects.append({"project_id": project_id, "periods": periods})
        return {"projects": projects, "pagination": {"cursor": page.cursor}} if projects else {"projects": projects}


def _time_frames(request: web.Request, now: float) -> tuple[Granularity, list[int]]:
    granularity = GRANULARITIES.get(request.query.get("granularity", ""))
    if granularity is None:
        raise Refused(422, "query parameter 'granularity' must be hourly, daily or monthly")
    begin = read_time(request.query.get("from", ""), "query parameter 'from'", future=None)
    end = read_time(request.query.get("to", ""), "query parameter 'to'", future=None)
    if end <= begin:
        raise Refused(422, "query parameter 'from' must be before 'to'")
    if begin < (oldest := granularity.oldest_start(now)):
        raise Refused(422, f"{granularity.name} figures are kept from {format_time(oldest)} on: give a later 'from'")
    starts = []
    while begin <= now and granularity.start_of(begin) < end:
        starts.append(granularity.start_of(begin))
        begin = granularity.end_of(begin)
    return granularity, starts


def _consumption(frame: Frame, granularity: Granularity) -> Consumption:
    return {
        "timeframe_start": format_time(frame.start),
        "timeframe_end": format_time(granularity.end_of(frame.start)),
        "active_time_seconds": round(frame.used.active_s),
        "compute_time_seconds": round(frame.used.unit_s),
        "written_data_bytes": round(frame.used.written_bytes),
        "data_transfer_bytes": round(frame.used.sent_bytes),
        "synthetic_storage_size_bytes": frame.synthetic_bytes,
        "logical_size_bytes": frame.logical_bytes,
    }


def _period(month: int, consumption: list[Consumption], now: float) -> Period:
    period: Period = {
        "period_id": str(uuid.UUID(int=month, version=4)),
        "period_plan": "self-hosted",
        "period_start": format_time(month),
        "consumption": consumption,
    }
    return period | {"period_end": format_time(end)} if (end := MONTHLY.end_of(month)) <= now else period
