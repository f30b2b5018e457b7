"""A week of metrics on disk."""

import os
import time

from neon_services.compute_agent.metering import Metering, Reading
from neon_services.compute_agent.resources import Resources
from neon_services.compute_agent.sample_history import KEPT_S, SLOT_S, SampleHistory
from neon_services.protocols.usage import Sample


def sample(at, connections=1):
    return "ep", Sample(at, 1, None, connections, None, 0)


def test_a_slot_has_means_and_peaks_of_the_known_figures(tmp_path):
    history = SampleHistory(tmp_path / "metrics")
    history.add([("ep", Sample(310, 1, 5 << 40, 9, None, None, 0.25, 7, 100)), ("ep", Sample(320, None, 1, 2, 0.5, None, 2))])
    history.add([("ep", Sample(330, 0, None, 3, 1, None)), sample(600)])
    assert history.read("ep", 0) == [Sample(330, 0.5, 5 << 40, 9, 0.75, None, 2, 7, 100), sample(600)[1]]
    assert type(history.read("ep", 0)[0].memory_bytes) is int
    assert history.read("ep", 330) == [sample(600)[1]]


def test_the_second_week_replaces_the_first_in_a_file_of_fixed_size(tmp_path):
    history, times = SampleHistory(tmp_path), range(SLOT_S, KEPT_S + 50 * SLOT_S, SLOT_S)
    history.add(sample(at, connections=10**7 - at) for at in times)
    assert history.read("ep", 0) == [sample(at, 10**7 - at)[1] for at in times[-KEPT_S // SLOT_S :]]
    assert (tmp_path / "ep").stat().st_size <= 182 << 10


def test_a_torn_slot_costs_only_itself(tmp_path):
    history = SampleHistory(tmp_path)
    history.add(map(sample, (10, 310, 610)))
    (tmp_path / "ep").write_bytes(b"torn" + (tmp_path / "ep").read_bytes()[4:-1])
    history.add([sample(620, connections=0)])
    assert history.read("ep", 0) == [sample(310)[1], sample(620, connections=0)[1]]


async def test_the_next_agent_has_the_history_except_of_deleted_and_long_idle_endpoints(tmp_path):
    first, now = Metering(tmp_path / "usage"), time.time()
    reading = Reading("p", "br", 1, now - 10, now, Resources(5, 4096), {"max_connections": 450})
    for name in ("kept", "deleted", "idle"):
        first.add_sample(name, reading)
    await first.save()
    first.add_sample("deleted", reading)
    first.delete_samples("deleted")
    await first.save()
    os.utime(tmp_path / "_metrics/idle", (0, now - KEPT_S - 1))
    second = Metering(tmp_path / "usage")
    await second.save()
    assert (await second.history("kept", 0)).samples == [Sample(now, 0.5, 4096, None, None, None, 1, 4 << 30, 450)]
    assert [path.name for path in (tmp_path / "_metrics").iterdir()] == ["kept"]


async def test_a_disk_that_refuses_the_history_leaves_the_last_hour(tmp_path, caplog):
    (tmp_path / "_metrics").touch()
    metering = Metering(tmp_path / "usage")
    metering.add_sample("ep", Reading("p", "br", 1, 0, 10, Resources(), {}))
    await metering.save()
    assert "their history gets a gap" in caplog.text and len(metering.samples("ep", 10).samples) == 1
