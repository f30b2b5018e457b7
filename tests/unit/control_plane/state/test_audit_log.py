"""The audit log in the bucket."""

import time
from unittest.mock import patch

import pytest

from neon_services.control_plane.state import audit_log
from neon_services.control_plane.state.audit_log import PREFIX, AuditLog, Event
from neon_services.ground.remote_storage import LocalFsStorage, RemoteStorageError


def event(days_ago, project="shop"):
    return Event(time.time_ns() - days_ago * 86400 * 10**9, 1, "ci", "api", "POST", "/projects", project)


async def test_another_control_plane_pages_through_the_retained_events(tmp_path):
    storage = LocalFsStorage(tmp_path)
    writer, reader = AuditLog(storage), AuditLog(storage)
    events = [event(0), event(1, "shop-2"), event(2, None), event(89), event(92)]
    for recorded in events:
        writer.record(recorded)
    await writer.close()
    assert await reader.read(None, 2**63, 2) + await reader.read(None, events[1].id, 9) == events[:4]
    assert await reader.read("shop", 2**63, 9) == [events[0], events[3]]
    await reader.prune()
    assert len(await storage.list_keys(PREFIX)) == 4


async def test_events_wait_for_the_bucket_in_a_bounded_queue(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(audit_log, "PENDING_MAX", 1)
    storage, queued, surplus = LocalFsStorage(tmp_path), event(0), event(1)
    writer = AuditLog(storage)
    writer.record(queued)
    with patch.object(storage, "put", side_effect=RemoteStorageError("down")), pytest.raises(RemoteStorageError):
        await writer.flush()
    writer.record(surplus)
    await writer.flush()
    assert await AuditLog(storage).read(None, 2**63, 9) == [queued]
    assert repr(surplus) in caplog.text


async def test_events_that_vanish_from_the_bucket_are_written_again(tmp_path):
    storage, events = LocalFsStorage(tmp_path), [event(0), event(1), event(92)]
    writer = AuditLog(storage)
    for recorded in events:
        writer.record(recorded)
    await writer.flush()
    await storage.delete(await storage.list_keys(PREFIX))
    await writer.requeue_missing()
    await writer.flush()
    assert await AuditLog(storage).read(None, 2**63, 9) == events[:2]
    assert len(await storage.list_keys(PREFIX)) == 2
