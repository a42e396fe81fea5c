"""On a 910B, enqueuing a copy takes host time for every page. The governor counts it if the device had to wait."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from baft_client.device.retiming import DeviceStep, retime
from baft_client.source import DeviceCounters
from baft_client.windows.tracker import NO_LIMIT
from baftd.scheduling.governor import Governor, RankSetup, StepRecord
from baftd.scheduling.interval import Interval
from baftd.tools.selftest.trainer import measure_device
from baftd.wire.messages import Timings
from scripts.harness.device.training import Tensor
from tests.client.device.test_retiming import report
from tests.support.device_job import TIMEOUT, DeviceJob

NBYTES, ENQUEUE_SECONDS = 1 << 20, 0.02
SECONDS_PER_GIB = ENQUEUE_SECONDS * (1 << 30) / NBYTES
PLANS = {
    "boundary": {"windows": [0], "further": 0, "outside": NO_LIMIT},
    "window": {"windows": [NO_LIMIT]},
    "barrier": {"windows": [0], "further": 0},
}


def start_job(new_job: Callable[..., DeviceJob], place: str) -> tuple[DeviceJob, list[Timings]]:
    """Return a job that enqueues its copies at `place`, and the list that receives the reports of its snapshots."""
    job = new_job([Tensor("weight", NBYTES)], windows=1, kernel_time=0.0, gap_time=0.0).start()
    job.sim.configure(map_time_per_gib=SECONDS_PER_GIB)
    job.set_plan(**PLANS[place])
    reports: list[Timings] = []
    first_step = job.step + 1

    def keep(build: Callable[[], Timings]) -> None:
        if (message := build()).copied and message.step >= first_step:
            reports.append(message)

    job.session._snapshots._timeline._send = keep
    return job, reports


def snapshot_cost(reports: list[Timings]) -> float:
    """Return the seconds that a governor charges for each of these snapshots."""
    governor = Governor(Interval(), 0.01, 64)
    governor.declare(RankSetup(0, NBYTES, device="npu:0", device_bytes=NBYTES))
    for message in reports:
        fields = {name: getattr(message, name) for name in StepRecord._fields if hasattr(message, name)}
        governor.add(StepRecord(**fields))
        governor.decide()
    return governor.breakdown(1).snapshots * governor.decision.step_seconds


@pytest.mark.parametrize("vendor", ["ascend"])
@pytest.mark.parametrize("place", PLANS)
def test_enqueuing_counts_if_the_device_waits_for_it(new_job: Callable[..., DeviceJob], place: str) -> None:
    job, reports = start_job(new_job, place)
    before = DeviceCounters(**vars(job.session.device_counters))
    job.train(10)
    assert snapshot_cost(reports) > ENQUEUE_SECONDS / 2
    assert measure_device(job.session.device_counters, before).enqueue_seconds_per_gib > 0.7 * SECONDS_PER_GIB


@pytest.mark.parametrize("vendor", ["ascend"])
def test_a_host_that_is_ahead_of_the_device_exposes_no_window(new_job: Callable[..., DeviceJob]) -> None:
    job, _ = start_job(new_job, "window")
    assert job.session.settle(TIMEOUT)
    job.sim.pause()
    job.begin()
    job.forward()
    (transfer,) = job.session._snapshots._timeline._current.copy.transfers
    assert transfer.enqueue_ns >= 0.99e9 * ENQUEUE_SECONDS
    assert not transfer.exposed_enqueue_ns


@pytest.mark.parametrize(("window_ns", "stall_ns"), [(40, 40), (100, 100), (150, 50), (200, 0), (900, 0)])
def test_a_long_window_hides_the_enqueuing(window_ns: int, stall_ns: int) -> None:
    step = DeviceStep(0, 1000, True, [(0, window_ns, 0)], boundary_stall=0, exposed_enqueue_ns={0: 100})
    assert retime(report(), step).held_ns == stall_ns
