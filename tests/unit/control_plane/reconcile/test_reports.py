"""What an operator reads of the control plane: one line for each event, and the names of branches in metrics."""

import logging
from unittest.mock import Mock

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from neon_services.control_plane.reconcile.metrics import BranchCollector
from neon_services.control_plane.reconcile.reconciler import Reconciler
from neon_services.control_plane.state.model import Branch, Project, State


def test_a_failure_that_lasts_is_one_line(caplog: pytest.LogCaptureFixture) -> None:
    reconciler = Reconciler(Mock(), Mock(), Mock(), Mock(), Mock(), Mock())
    caplog.set_level(logging.INFO)
    for failures in ([], ["no answer"], ["no answer"], ["no answer", "no room"], [], []):
        reconciler._report("shop", failures)
    assert [record.getMessage() for record in caplog.records] == [
        "project shop: no answer; retrying until it succeeds",
        "project shop: no room; retrying until it succeeds",
        "project shop: reconciliation succeeds again",
    ]


def test_timelines_have_the_names_of_their_branches() -> None:
    project = Project("shop", "t1", 17, 0, 0, 1, branches={"br-1": Branch("main", "b1", 0, 0)})
    registry = CollectorRegistry()
    registry.register(BranchCollector(Mock(state=State(projects={"p": project}))))
    wanted = 'control_plane_branch_info{branch="main",project="shop",tenant_id="t1",timeline_id="b1"} 1.0'
    assert wanted in generate_latest(registry).decode()
