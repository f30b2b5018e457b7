"""What the modules for projects, branches and endpoints decide; each plan, carried out, leaves nothing to do."""

from collections.abc import Callable
from datetime import UTC, datetime
from types import ModuleType
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

NOW = datetime(2026, 12, 17, 15, 0, tzinfo=UTC)
MAIN = {"id": "br-quiet-lake-1", "name": "main", "default": True, "protected": False}


def arguments(module: ModuleType, **given: Any) -> dict[str, Any]:
    """All parameters, as Ansible would fill them."""
    return {name: spec.get("default") for name, spec in module.ARGUMENTS.items()} | given


@pytest.fixture
def project(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("library/neon_project.py")


@pytest.fixture
def branch(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("library/neon_branch.py")


@pytest.fixture
def endpoint(load: Callable[[str], ModuleType]) -> ModuleType:
    return load("library/neon_endpoint.py")


def test_a_project_is_made_changed_and_deleted(project: ModuleType) -> None:
    wish = arguments(project, name="shop", pg_version=15, allowed_ips=["10.0.0.0/8"])
    method, body = project.plan(None, wish)
    assert (method, body["branch"]) == ("POST", {"name": "main", "database_name": "neondb"})
    made = {"id": "shop-1", "history_retention_seconds": 604800, **body}
    assert project.plan(made, wish) is None
    assert project.plan(made, wish | {"history_retention_s": 60}) == ("PATCH", {"history_retention_seconds": 60})
    assert project.plan(made, wish | {"allowed_ips": []}) == ("PATCH", {"settings": {"allowed_ips": {"ips": []}}})
    assert project.plan(made, wish | {"state": "absent"}) == ("DELETE", {})
    assert project.plan(None, wish | {"state": "absent"}) is None


def test_another_postgres_is_refused(project: ModuleType, load: Callable[[str], ModuleType]) -> None:
    error = load("module_utils/neon_http.py").ApiError
    with pytest.raises(error, match="it has Postgres 15, not 17"):
        project.in_place_upgrade({"pg_version": 15, "settings": {}}, arguments(project, name="shop", pg_version=17))


@pytest.mark.parametrize(
    ("as_of", "fields"),
    [
        (None, {}),
        ("1h", {"parent_timestamp": "2026-12-17T14:00:00Z"}),
        ("2d", {"parent_timestamp": "2026-12-15T15:00:00Z"}),
        ("2026-12-17T13:30:00Z", {"parent_timestamp": "2026-12-17T13:30:00Z"}),
        ("0/1A2B3C8", {"parent_lsn": "0/1A2B3C8"}),
    ],
)
def test_a_branch_begins_where_it_is_told(branch: ModuleType, as_of: str | None, fields: dict[str, str]) -> None:
    wish = arguments(branch, project="shop", name="dev", parent="main", as_of=as_of)
    method, current, body = branch.plan([MAIN], wish, NOW)
    assert (method, current, body) == ("POST", None, {"name": "dev", "parent_id": MAIN["id"]} | fields)


def test_a_branch_that_is_there_keeps_its_data(branch: ModuleType) -> None:
    dev = MAIN | {"id": "br-2", "name": "dev", "default": False}
    wish = arguments(branch, project="shop", name="dev", parent="main", as_of="1h")
    assert branch.plan([MAIN, dev], wish, NOW) is None
    assert branch.plan([MAIN, dev], wish | {"protected": True}, NOW) == ("PATCH", dev, {"protected": True})
    assert branch.plan([MAIN, dev], wish | {"state": "absent"}, NOW) == ("DELETE", dev, {})
    assert branch.plan([MAIN], wish | {"state": "absent"}, NOW) is None


def test_a_name_that_two_have_is_refused(branch: ModuleType, load: Callable[[str], ModuleType]) -> None:
    error = load("module_utils/neon_http.py").ApiError
    twins = [MAIN, MAIN | {"id": "br-other"}]
    with pytest.raises(error, match="br-quiet-lake-1, br-other"):
        branch.plan(twins, arguments(branch, project="shop", name="main"), NOW)
    assert branch.plan(twins, arguments(branch, project="shop", name="br-other"), NOW) is None


def test_an_endpoint_is_as_large_as_it_should_be(endpoint: ModuleType) -> None:
    wish = arguments(endpoint, project="shop", branch="dev", compute_units=2.0, suspend_after_s=300)
    method, body = endpoint.plan(None, wish)
    assert method == "POST"
    made = {"id": "ep-1", "settings": {"pg_settings": {}}, **body}
    assert endpoint.plan(made, wish) is None
    assert endpoint.plan(made, wish | {"suspend_after_s": -1}) == ("PATCH", {"suspend_timeout_seconds": -1})
    tuned = {"jit": False, "work_mem": "8MB"}
    _, change = endpoint.plan(made, wish | {"pg_settings": tuned})
    assert change == {"settings": {"pg_settings": {"jit": "off", "work_mem": "8MB"}}}
    assert endpoint.plan(made | change, wish | {"pg_settings": tuned}) is None


@pytest.mark.parametrize("units", [0, 0.25])
def test_the_smallest_minimum_differs_from_none(endpoint: ModuleType, units: float) -> None:
    wish, reported = arguments(endpoint, min_compute_units=units), {"autoscaling_limit_min_cu": 0.25}
    assert endpoint.plan(reported | {"has_minimum": bool(units)}, wish) is None
    assert endpoint.plan(reported | {"has_minimum": not units}, wish) == ("PATCH", {"autoscaling_limit_min_cu": units})


def test_a_replica_is_known_by_its_name(endpoint: ModuleType) -> None:
    wish = arguments(endpoint, compute_units=2.0) | {"name": "reports"}
    method, body = endpoint.plan(None, wish)
    assert (method, body) == ("POST", {"type": "read_only", "name": "reports", "autoscaling_limit_max_cu": 2.0})
    assert endpoint.plan(body, wish) is None


def test_a_connection_string_has_parts(load: Callable[[str], ModuleType]) -> None:
    uri = "postgresql://o%40x:p%2Fw@ep-1.db.example.org/neondb?sslmode=require"
    assert load("library/neon_connection.py").parts(uri) == {
        "host": "ep-1.db.example.org",
        "port": 5432,
        "user": "o@x",
        "password": "p/w",
        "database": "neondb",
    }


class Logins:
    """A control plane whose only database belongs to ``R&D``. It refuses the other roles with their status."""

    def __init__(self, error: type[Exception], **refused: int) -> None:
        self._error, self._refused = error, refused

    def get(self, path: str) -> dict[str, Any]:
        split = urlsplit(path)
        if split.path.endswith("/databases"):
            return {"databases": [{"name": "my shop", "owner_name": "R&D"}]}
        if split.path.endswith("/roles"):
            methods = {"R&D": "password", "group": "no_login", "app": "password", "reports": "password"}
            return {"roles": [{"name": name, "authentication_method": method} for name, method in methods.items()]}
        asked = dict(parse_qsl(split.query))
        if status := self._refused.get(asked["role_name"]):
            raise self._error(f"no password of {asked['role_name']}", status)
        return {"uri": (asked["role_name"], asked["database_name"])}


@pytest.mark.parametrize(("unknown", "role"), [((), "R&D"), (("R&D",), "app"), (("R&D", "app"), "reports")])
def test_a_connection_string_has_the_owner_or_else_a_role_whose_password_is_stored(load, unknown, role) -> None:
    module = load("library/neon_connection.py")
    api = Logins(module.ApiError, **dict.fromkeys(unknown, 412))
    assert module.connection_uri(api, "/projects/shop", MAIN) == (role, "my shop")


@pytest.mark.parametrize("refused", [dict.fromkeys(("R&D", "app", "reports"), 412), {"R&D": 403}])
def test_without_a_connection_string_the_error_is_the_owners(load, refused) -> None:
    module = load("library/neon_connection.py")
    with pytest.raises(module.ApiError, match="no password of R&D"):
        module.connection_uri(Logins(module.ApiError, **refused), "/projects/shop", MAIN)


def host(cores, gigabytes, guaranteed_units=0):
    return {"cores": cores, "memory_bytes": int(gigabytes * 0.98 * 2**30), "guaranteed_units": guaranteed_units}


@pytest.mark.parametrize(
    ("hosts", "size"),
    [
        ([host(8, 32)], (4, 8)),
        ([host(16, 16)], (2, 16)),
        ([host(4, 64)], (2, 11.75)),
        ([host(32, 128), host(2, 2)], (0.25, 2)),
        ([host(8, 32, guaranteed_units=3)], (1.5, 8)),
        ([host(192, 1024)], (56, 56)),
    ],
)
def test_an_automatic_size_fits_every_host_and_replaces_no_chosen_size(endpoint, hosts, size):
    wish = arguments(endpoint, project="p", branch="main", compute_units="auto", compute_hosts=hosts)
    default = {"has_minimum": False, "has_own_size": False, "autoscaling_limit_min_cu": 0.25, "autoscaling_limit_max_cu": 1}
    sized = dict(zip(("autoscaling_limit_min_cu", "autoscaling_limit_max_cu"), size, strict=True))
    assert endpoint.plan(default, wish) == ("PATCH", sized)
    assert endpoint.plan(default | {"has_own_size": True}, wish) is None
