"""Meters and samples from the readings of computes."""

from dataclasses import replace

from neon_services.compute_agent.metering import WINDOW_S, Metering, Reading
from neon_services.compute_agent.resources import Resources, of_cgroup
from neon_services.protocols.judgement import NodeReport, judge
from neon_services.protocols.node_status import COMPUTE_HOST, AgentStatus
from neon_services.protocols.usage import METER_LIFE_S, Counters, Sample


def reading(at, cpu_s, started_at=100, units=2, **figures):
    return Reading("p", "br", units, started_at, at, Resources(cpu_s, 4096), figures)


async def test_the_next_agent_continues_a_run_and_counts_it_once(tmp_path):
    first = Metering(tmp_path / "usage")
    first.count("ep", reading(110, 1, sent_bytes=5))
    await first.save()
    first.count("ep", reading(120, 2, sent_bytes=6))
    second = Metering(tmp_path / "usage")
    second.count("ep", reading(130, None))
    second.count("ep", reading(140, 4, units=1, sent_bytes=7))
    second.count("ep", reading(505, 1, started_at=500, sent_bytes=1))
    (meter_id,) = first.meters
    assert second.meters[meter_id].counters == Counters(active_s=45, unit_s=80, cpu_s=5, sent_bytes=8)


def test_a_meter_that_starts_again_has_a_new_id(tmp_path):
    (tmp_path / "usage").write_text("corrupt")
    metering = Metering(tmp_path / "usage")
    metering.count("ep", reading(110, 1))
    (before,) = metering.meters
    metering.prune(set(), later := 111 + METER_LIFE_S)
    metering.count("ep", reading(later + 1, 1, started_at=later))
    assert len(metering.meters) == 1 and before not in metering.meters


def test_samples_are_rates_within_a_run(tmp_path):
    metering = Metering(tmp_path / "usage")
    metering.add_sample("ep", reading(110, 1, buffer_hits=10, buffer_reads=10))
    metering.add_sample("ep", reading(120, 6, buffer_hits=40, buffer_reads=20, connections=3, pageserver_lag_bytes=8))
    metering.add_sample("ep", reading(130, None, buffer_hits=0, buffer_reads=0))
    metering.add_sample("ep", reading(502, 2, started_at=500, buffer_hits=5, buffer_reads=5))
    assert metering.samples("ep", 115 + WINDOW_S).samples == [
        Sample(120, 0.5, 4096, 3, 0.75, 8, 2, 8 << 30),
        Sample(130, None, 4096, None, None, None, 2, 8 << 30),
        Sample(502, 1, 4096, None, None, None, 2, 8 << 30),
    ]


def test_a_cgroup_may_lack_the_memory_controller(tmp_path):
    (tmp_path / "cpu.stat").write_text("usage_usec 1500000\nuser_usec 1000000\n")
    assert replace(of_cgroup(tmp_path), host_idle_s=0) == Resources(1.5, None)
    (tmp_path / "cpu.stat").write_text("usage_usec 1500000\nnr_periods 9\nnr_throttled 4\n")
    (tmp_path / "memory.stat").write_text("anon 100\nfile 9000\nshmem 20\nanon_thp 7\n")
    assert replace(of_cgroup(tmp_path), host_idle_s=0) == Resources(1.5, 120, 4)
    assert of_cgroup(tmp_path).host_idle_s > 0


def test_the_status_names_an_endpoint_that_its_limit_holds_back_on_an_idle_host(tmp_path):
    metering = Metering(tmp_path / "usage")
    for name, throttled, idle_s in (("limited", 90, 30), ("on a busy host", 90, 5), ("in bursts", 20, 30)):
        for n in range(1, 5):
            metering.add_sample(name, Reading("p", "br", 1, 0, 10 * n, Resources(10 * n, 0, throttled * n, idle_s * n), {}))
    assert metering.held_back(50) == ["limited"] and metering.held_back(330) == []
    node = NodeReport(COMPUTE_HOST, "one", "", "", None, AgentStatus(held_back=["limited"]))
    assert judge([node], [], {}).notes == [
        "Endpoint limited waits for its CPU limit while one has idle cores: raise its maximum size."
    ]
