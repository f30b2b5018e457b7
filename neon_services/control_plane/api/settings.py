"""Settings of endpoints as clients send them, checked.

Invariant: whoever has a key for one project gets no further than its data. Many settings of Postgres name a command, a library
or a file, and whoever runs programs on a compute host can keep the endpoints of others from working. So what is not known to be
harmless is refused: a superuser, whom only an unlimited key makes, sets it by ALTER SYSTEM.
"""

import re
from typing import Annotated, Any

import msgspec

from neon_services.control_plane.state.limits import (
    SUSPEND_MAX_S,
    SUSPEND_MIN_S,
    SUSPEND_SPECIAL,
    UNITS_MAX,
    UNITS_MIN,
    is_harmless,
)
from neon_services.control_plane.state.model import Endpoint, Preload, Project, Refused
from neon_services.ground.validation import about

_ANNOTATIONS_MAX, _ANNOTATION_MAX = 50, 2048

MaximumUnits = Annotated[float, about("CPU and memory limit, in compute units. Defaults to 1.")]
MinimumUnits = Annotated[
    float, about("Guaranteed CPU and memory, in compute units. Nothing is reserved until set; 0 removes it.")
]
IdleTime = Annotated[int, about("Idle time before scale to zero. 0 means the default, and -1 never.")]


class PreloadWish(msgspec.Struct):
    """The libraries that Postgres is to load at its start."""

    use_defaults: Annotated[bool, about("Also preload the default libraries.")] = True
    enabled_libraries: list[str] = []


class PgSettings(msgspec.Struct):
    """The settings of a wish for an endpoint that concern Postgres."""

    pg_settings: Annotated[dict[str, str | int | float | bool] | None, about("By name. Replaced as a whole.")] = None
    preload_libraries: Annotated[PreloadWish | None, about("Used instead of the project's.")] = None
    pgbouncer_settings: Annotated[dict[str, Any] | None, about("Must be empty.")] = None


class EndpointSettings(msgspec.Struct):
    """The settings of a new or updated endpoint, which also serve as a project's defaults."""

    autoscaling_limit_min_cu: MinimumUnits | None = None
    autoscaling_limit_max_cu: MaximumUnits | None = None
    suspend_timeout_seconds: IdleTime | None = None
    settings: PgSettings | None = None
    pg_settings: Annotated[dict[str, str | int | float | bool] | None, about("Used if settings has none.")] = None
    pgbouncer_settings: Annotated[dict[str, Any] | None, about("Must be empty.")] = None


def apply_settings(endpoint: Endpoint, wish: EndpointSettings) -> None:
    """Change an endpoint in a draft. Raises Refused."""
    low, high = wish.autoscaling_limit_min_cu, wish.autoscaling_limit_max_cu
    for units in (low or None, high):  # a minimum of 0 is none
        if units is not None and not UNITS_MIN <= units <= UNITS_MAX:
            raise Refused(422, f"compute units must be from {UNITS_MIN} to {UNITS_MAX}, not {units:g}; a minimum may also be 0")
    if high is not None or low is not None:
        endpoint.is_sized = True
        endpoint.compute_units = high if high is not None else max(low or 0, endpoint.compute_units)
        if low is None:
            endpoint.compute_units_min = min(endpoint.compute_units, endpoint.compute_units_min)
        else:
            endpoint.compute_units_min, endpoint.reserves = low or UNITS_MIN, low > 0
        if endpoint.compute_units_min > endpoint.compute_units:
            raise Refused(422, "autoscaling_limit_min_cu is above autoscaling_limit_max_cu")
    timeout = wish.suspend_timeout_seconds
    if timeout is not None:
        if timeout not in SUSPEND_SPECIAL and not SUSPEND_MIN_S <= timeout <= SUSPEND_MAX_S:
            raise Refused(
                422, f"suspend_timeout_seconds must be -1 (never), 0 (the default), or from 60 to 604800, not {timeout}"
            )
        endpoint.suspend_timeout_s = timeout
    inner = wish.settings or PgSettings()
    if wish.pgbouncer_settings or inner.pgbouncer_settings:
        raise Refused(422, "the settings of the pooler cannot be changed: omit pgbouncer_settings")
    if inner.preload_libraries is not None:
        endpoint.preload = preload_of(inner.preload_libraries)
    given = wish.pg_settings if inner.pg_settings is None else inner.pg_settings
    if given is not None:
        if bad := next((name for name in given if not is_harmless(name)), None):
            raise Refused(
                422, f"pg_settings: {bad!r} cannot be set here: a superuser of the branch can, by ALTER SYSTEM and a restart"
            )
        endpoint.pg_settings = {name: _text(value) for name, value in given.items()}


def preload_of(wish: PreloadWish) -> Preload:
    """Validate the names of the libraries to preload.

    Raises Refused. Their availability is checked with all settings (postgres_settings.py).
    """
    if bad := next((name for name in wish.enabled_libraries if not re.fullmatch(r"[\w-]{1,63}", name, re.ASCII)), None):
        raise Refused(422, f"preload_libraries: {bad[:80]!r} is not the name of a library")
    return Preload(wish.use_defaults, list(dict.fromkeys(wish.enabled_libraries)))


def check_annotations(annotations: dict[str, str] | None) -> dict[str, str]:
    """Return the annotations, or raise Refused if they are too many or too long."""
    annotations = annotations or {}
    if len(annotations) > _ANNOTATIONS_MAX or any(
        len(name) + len(value) > _ANNOTATION_MAX for name, value in annotations.items()
    ):
        raise Refused(422, f"a branch may have {_ANNOTATIONS_MAX} annotations of {_ANNOTATION_MAX} characters each")
    return annotations


def defaults_of(project: Project) -> EndpointSettings:
    """Return the default settings of the project's new endpoints."""
    return msgspec.convert(project.endpoint_defaults, EndpointSettings)


def _text(value: str | int | float | bool) -> str:
    return ("on" if value else "off") if isinstance(value, bool) else str(value)


def without_nulls(value: Any) -> Any:
    """Remove the null members from JSON, because the control log treats a null member as absent."""
    if isinstance(value, dict):
        return {name: without_nulls(inner) for name, inner in value.items() if inner is not None}
    return value
