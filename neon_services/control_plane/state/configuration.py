"""The settings of Postgres that an endpoint runs with, from those of its project, its branch and itself. Pure."""

from collections.abc import Sequence

from neon_services.control_plane.state.model import Endpoint, Preload, Project

PRELOAD = "shared_preload_libraries"
DEFAULT_LIBRARIES = ("pg_stat_statements",)
#: Releases before 0.8.0 stored this marker among the inherited settings of schema-only and masked branches.
_STORED_MARKER = "this branch needs a newer control plane"
#: Without these a copy of the data does not start, loses commit timestamps, or has its jobs in another database.
_INHERITED = frozenset(
    {
        "max_prepared_transactions",
        "max_locks_per_transaction",
        "max_pred_locks_per_transaction",
        "max_replication_slots",
        "max_active_replication_origins",
        "track_commit_timestamp",
        "wal_level",
        "cron.database_name",
    }
)


def libraries_of(preload: Preload | None, more_defaults: Sequence[str] = ()) -> list[str]:
    """Return the libraries that Postgres preloads. ``more_defaults`` are those of the operator's extensions."""
    preload = preload or Preload()
    return list(dict.fromkeys([*((*DEFAULT_LIBRARIES, *more_defaults) if preload.use_defaults else ()), *preload.libraries]))


def settings_of(project: Project, endpoint: Endpoint, more_defaults: Sequence[str] = ()) -> dict[str, str]:
    """Return an endpoint's Postgres settings by lower-case name.

    A project's defaults are checked as an endpoint without a branch.
    """
    branch = project.branches.get(endpoint.branch)
    libraries = libraries_of(endpoint.preload or project.preload, more_defaults)
    settings = {PRELOAD: ",".join(libraries)}
    if branch is not None:
        if first := min(branch.databases, key=lambda name: branch.databases[name].id, default=""):
            settings |= {"cron.database_name": first} if "pg_cron" in libraries else {}
            if "pg_partman_bgw" in libraries:
                settings["pg_partman_bgw.dbname"] = '"' + first.replace('"', '""') + '"'
                settings["pg_partman_bgw.role"] = branch.databases[first].owner  # privileges/partman.c refuses a superuser
        settings |= branch.inherited_settings
        settings.pop(_STORED_MARKER, None)
    settings |= {name.lower(): value for name, value in endpoint.pg_settings.items()}
    if endpoint.read_only and settings.get("default_transaction_isolation", "").lower() == "serializable":
        settings["default_transaction_isolation"] = "repeatable read"  # a hot standby would refuse every query
    if (follow := project.follow_of(endpoint.branch)) and follow.is_logical:  # a write would collide with the source's
        settings["default_transaction_read_only"] = "on"
    return settings | ({"wal_level": "logical"} if project.logical_replication else {})


def inheritable_settings(project: Project, branch_id: str) -> dict[str, str]:
    """Return the settings that a copy of a branch's data inherits from the branch and its primary."""
    source = project.branches.get(branch_id) or project.snapshots[branch_id]
    own = [endpoint.pg_settings for endpoint in project.endpoints_of(branch_id).values() if not endpoint.read_only]
    return source.inherited_settings | {
        k.lower(): v for settings in own for k, v in settings.items() if k.lower() in _INHERITED
    }


def keep_settings(project: Project, branch_id: str) -> None:
    """Store in a draft's branch the settings that its data depend on, before it loses its endpoint.

    The next endpoint needs them.
    """
    project.branches[branch_id].inherited_settings = inheritable_settings(project, branch_id)
