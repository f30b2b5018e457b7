"""Which settings of Postgres a client of the API may choose."""

import msgspec
import pytest

from neon_services.control_plane.api.projects import ProjectWish, apply_wish
from neon_services.control_plane.api.settings import EndpointSettings, PgSettings, apply_settings
from neon_services.control_plane.state.model import Endpoint, Project, Refused


def apply(name: str, value: str | int) -> Endpoint:
    endpoint = Endpoint(branch="br", compute_host="c1", created_at=0, updated_at=0)
    apply_settings(endpoint, EndpointSettings(settings=PgSettings({name: value})))
    return endpoint


@pytest.mark.parametrize("name", ["work_mem", "Max_Connections", "log_min_duration_statement", "auto_explain.log_analyze"])
def test_tuning_is_for_everybody(name: str) -> None:
    assert apply(name, 7).pg_settings == {name: "7"}


RISKY = """
archive_command ARCHIVE_COMMAND archive_library restore_command ssl_passphrase_command session_preload_libraries
shared_preload_libraries local_preload_libraries dynamic_library_path jit_provider log_directory log_filename data_directory
ssl_key_file krb_server_keyfile external_pid_file primary_conninfo plperl.on_init neon.pageserver_connstring
listen_addresses include work_mem=1 work_memé
"""


@pytest.mark.parametrize("name", [*RISKY.split(), "work_mem\n", "vacuum_x = 1\narchive_command", "track_a b"])
def test_what_names_commands_libraries_or_files_is_for_superusers(name: str) -> None:
    """With a key for one project, these led to a shell on the compute host."""
    with pytest.raises(Refused, match="superuser"):
        apply(name, "touch /tmp/x")


def test_a_projects_defaults_are_no_way_around() -> None:
    wish = msgspec.convert({"pg_settings": {"archive_command": "true"}}, EndpointSettings)
    with pytest.raises(Refused):
        apply_settings(Endpoint(branch="", compute_host="", created_at=0, updated_at=0), wish)


def test_of_a_projects_defaults_only_what_is_known_is_kept() -> None:
    """Lists in lists, 980 deep, could be kept and not shown: nobody could list projects any more."""
    project = Project(name="p", tenant="t", pg_version=15, created_at=0, updated_at=0, pageserver=1)
    wish = {"suspend_timeout_seconds": 60, "pg_settings": {"jit": False}, "autoscaling_limit_min_cu": None, "x": [[[]]]}
    apply_wish(project, ProjectWish(default_endpoint_settings=wish))
    assert project.endpoint_defaults == {"suspend_timeout_seconds": 60, "pg_settings": {"jit": False}}


def test_zero_removes_the_minimum() -> None:
    endpoint = Endpoint(branch="br", compute_host="c1", created_at=0, updated_at=0)
    for units in (2, 0, 0.25, 0):
        apply_settings(endpoint, EndpointSettings(autoscaling_limit_min_cu=units))
        apply_settings(endpoint, EndpointSettings(autoscaling_limit_max_cu=2))
        assert (endpoint.reserved_units, endpoint.compute_units_min) == (units, units or 0.25)
    for low, high in ((0.1, 1), (-1, 1), (0, 0)):
        with pytest.raises(Refused, match="compute units must be"):
            apply_settings(endpoint, EndpointSettings(low, high))


def test_a_size_that_equals_the_default_is_still_the_clients_own():
    endpoint = Endpoint(branch="", compute_host="", created_at=0, updated_at=0)
    apply_settings(endpoint, EndpointSettings(suspend_timeout_seconds=-1))
    assert not endpoint.has_own_size
    apply_settings(endpoint, EndpointSettings(0, 1))
    assert endpoint.has_own_size


@pytest.mark.parametrize("stored", [{"compute_units": 2}, {"reserves": True}])
def test_a_size_from_an_earlier_release_is_the_clients_own(stored):
    assert Endpoint(branch="", compute_host="", created_at=0, updated_at=0, **stored).has_own_size
