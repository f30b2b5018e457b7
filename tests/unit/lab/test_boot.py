"""A host that does not boot gets one more try; nothing else does. A shutdown gets the time that its units allow."""

import re
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from debian_images.shell import UserError
from lab.hosts import BootFailed, Host
from tests.harness.manual import REPOSITORY


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host("lab", Mock(), "10.203.0", "one", tmp_path / "home", tmp_path / "run")


def test_a_failed_boot_is_tried_once_more(host: Host) -> None:
    with patch.object(host, "_boot", side_effect=[BootFailed("no"), None]) as boot:
        host.power_on()
    assert boot.call_count == 2


@pytest.mark.parametrize(("error", "tries"), [(BootFailed("no"), 2), (UserError("no network"), 1)])
def test_a_second_failure_and_any_other_error_are_final(host: Host, error: UserError, tries: int) -> None:
    with patch.object(host, "_boot", side_effect=error) as boot, pytest.raises(UserError):
        host.power_on()
    assert boot.call_count == tries


def test_a_shutdown_may_take_longer_than_any_unit_may_take_to_stop(host):
    units = "".join(path.read_text() for path in REPOSITORY.glob("roles/*/templates/*.service.j2"))
    longest_s = max(map(int, re.findall(r"TimeoutStopSec=(\d+)", units)))
    with (
        patch.object(Host, "init", 1234),
        patch.object(host, "_clean_up"),
        patch("lab.hosts.kill"),
        patch("lab.hosts.wait_gone") as wait_gone,
    ):
        host.power_off(soft=True)
    assert wait_gone.call_args.args[1] > longest_s
