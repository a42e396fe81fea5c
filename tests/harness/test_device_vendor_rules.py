"""Rules of the simulated device that apply to only one vendor."""

from __future__ import annotations

from ctypes import c_void_p

import pytest

from baft_client.device.cuda import NOT_READY
from baftd.errors import Degraded
from scripts.harness.device.simulator import Simulator


def test_an_incomplete_cuda_event_leaves_no_error_pending() -> None:
    with Simulator() as sim:
        runtime, stream = sim.runtime("cuda"), sim.create_stream()
        sim.hold(stream)
        runtime.record(event := runtime.create_event(), stream)
        assert sim.lib.cudaEventQuery(c_void_p(event)) == NOT_READY
        assert sim.state().last_error == 0


def test_an_ascend_stream_cannot_wait_for_an_event_of_another_device() -> None:
    with Simulator() as sim:
        runtime = sim.runtime("ascend")
        runtime.record(event := runtime.create_event(), sim.default_stream())
        sim.set_device(1)
        with pytest.raises(Degraded, match="aclrtStreamWaitEvent"):
            runtime.wait(sim.default_stream(1), event)
        assert "the event belongs to another device" in str(sim.misuses())


def test_stream_handles_are_aligned_as_pytorch_expects() -> None:
    with Simulator() as sim:
        assert [sim.create_stream() % 2 for _ in range(2)] == [0, 0]
