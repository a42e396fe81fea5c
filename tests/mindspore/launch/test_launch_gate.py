"""Test the launch callback's logic with a pipeline stage on the simulated Ascend device. MindSpore is not involved."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from baft_client.device.copier import StreamCopier
from baft_client.device.runtime import Device
from baft_client.engine.factory import load_engine
from baft_client.restore.shard_reader import ShardReader
from baft_client.session import Session
from baft_client.source import OutcomeKind, Source
from baft_mindspore._launch.gate import LaunchAwareStream, LaunchGate
from baft_mindspore._launch.native import Report, Watcher
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.wire.messages import CopyPlan
from scripts.harness.device.simulator import Kind, SimulatedCompute, Simulator
from tests.support.engines import soon
from tests.support.fakes.launch_runtime import KernelLauncher, Role, build_launcher
from tests.support.fakes.scripted_daemon import ScriptedDaemon
from tests.support.trainer import INCARNATION, Places, places

TENSORS, SIZE, MICRO = 4, 256 << 10, 2
RATE = 200e6
"""Bytes per second. A snapshot takes 5 ms, far longer than an update."""


@pytest.fixture(scope="module")
def compiled(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_launcher(tmp_path_factory.mktemp("launcher"))


@pytest.fixture
def launcher_on_device(compiled: Path, tmp_path: Path) -> Iterator[KernelLauncher]:
    with Simulator(to_host_rate=RATE) as sim:
        yield KernelLauncher(Path(shutil.copy(compiled, tmp_path)), sim)


class Stage:
    """A rank whose bytes all equal its number of updates. No mutation check hides a missing barrier."""

    def __init__(self, where: Places, daemon: ScriptedDaemon, launcher: KernelLauncher) -> None:
        self.daemon, self.launcher, self.sim = daemon, launcher, launcher.sim
        self.sources = [
            Source(TensorEntry(f"w{i}", "U8", (SIZE,), SIZE, "stable"), self.sim.malloc(SIZE), None, 1, device=True)
            for i in range(TENSORS)
        ]
        for source in self.sources:
            source.identity = (source.address,)
        self.session = session = Session.attach(
            "job", rank=0, world=1, incarnation=INCARNATION, settings=where.settings(), audit=0, witnesses=frozenset()
        )
        runtime = self.sim.runtime("ascend")
        device = Device(runtime, LaunchAwareStream(SimulatedCompute(self.sim, launcher.compute, exposed=False)))
        session.device = StreamCopier(lambda source: device)
        self.gate = LaunchGate(launcher.library, session, self.barrier, runtime)
        self.gate.watch(self.sources)
        self.step = 0
        session.resume()
        session.restored()

    def barrier(self) -> None:
        """Run the staging barrier."""
        self.session.clock_windows.gate_fired()

    def begin(self) -> bool:
        """Start a snapshot and a launch. Return True if they overlap."""
        self.step += 1
        assert self.session.boundary(self.step, self.step, self.sources, {}, force=True).kind is OutcomeKind.BEGAN
        overlaps = self.session.clock_windows.step_begin()
        self.gate.arm(windows=overlaps)
        return overlaps

    def compute(self) -> None:
        """Launch the micro-batches, each with a receive and a tensor-parallel collective."""
        for _ in range(MICRO):
            self.launcher.compute_with(self.sources[0].address, SIZE, 0.002)
            self.launcher.communicate(0.0001, Role.OTHER)
            self.launcher.compute_with(self.sources[1].address, SIZE, 0.002)
            self.launcher.communicate(0.01)

    def update(self, *streams: int) -> None:
        """Update the tensors, last one first, on `streams` in turn or on the compute stream."""
        for index, source in enumerate(reversed(self.sources)):
            self.launcher.update(source.address, SIZE, streams[index % len(streams)] if streams else None)

    def run(self) -> bool:
        """Run a whole step. Return True if its snapshot overlapped the launch."""
        overlaps = self.begin()
        self.compute()
        self.update()
        return overlaps

    def plan(self, *windows: int) -> None:
        """Give the receives these budgets, and copy nothing between them."""
        assert self.daemon.token is not None
        self.daemon.push(CopyPlan(token=self.daemon.token, rank=0, generation=1, rung="windows", windows=list(windows)))
        soon(lambda: self.session._state.plan is not None, "the plan has arrived")

    def assert_saved(self, step: int) -> None:
        """Assert that the newest sealed snapshot is that of `step`, with exactly its bytes."""
        self.sim.drain()
        assert self.session.settle(20)
        engine = load_engine(None, prefer="python")
        try:
            with ShardReader(self.daemon.image(), engine, job="job", rank=0) as image:
                assert image.step == step
                assert all((image.array(name) == step - 1).all() for name in image.stored_names)
        finally:
            engine.stop()


@pytest.fixture
def stage(launcher_on_device: KernelLauncher) -> Iterator[Stage]:
    """Yield a stage whose gate is trusted, and whose windows have been seen."""
    with places() as where, where.daemon() as daemon:
        stage = Stage(where, daemon, launcher_on_device)
        try:
            assert [stage.run(), stage.run()] == [False, True]
            stage.assert_saved(2)
            stage.sim.clear_trace()
            yield stage
            stage.sim.drain()
        finally:
            stage.gate.close()
            stage.session.close()
    stage.sim.assert_clean()


def copies(sim: Simulator) -> list[Any]:
    """Return the copies of whole tensors, as opposed to samples."""
    return [operation for operation in sim.trace(Kind.TO_HOST) if operation.nbytes >= SIZE]


def test_copies_start_when_the_compute_stream_waits_for_a_receive(stage: Stage) -> None:
    stage.plan(3 * SIZE, SIZE)
    assert stage.begin()
    stage.sim.pause()  # the host launches the whole step before the device starts it
    stage.compute()
    stage.update()
    stage.sim.pause(False)
    stage.assert_saved(3)
    receives = [one for one in stage.sim.trace(Kind.COLLECTIVE) if one.label == "receive"]
    moved = [
        sum(copy.nbytes for copy in copies(stage.sim) if gap.start_ns <= copy.start_ns and copy.end_ns <= gap.end_ns)
        for gap in receives
    ]
    assert moved == [3 * SIZE, SIZE]


@pytest.mark.parametrize("streams", ["compute", "side", "compute side", "side compute"])
def test_the_update_waits_on_every_stream_that_writes(stage: Stage, streams: str) -> None:
    handles = {"compute": stage.launcher.compute, "side": stage.sim.create_stream()}
    stage.plan(0, 0)
    assert stage.begin()
    stage.sim.pause()
    stage.compute()
    stage.update(*(handles[name] for name in streams.split()))
    stage.sim.pause(False)
    stage.assert_saved(3)
    updates = [one for one in stage.sim.trace(Kind.KERNEL) if one.label == "update"]
    assert min(update.start_ns for update in updates) >= max(copy.end_ns for copy in copies(stage.sim))


def test_a_gate_that_stops_firing_drops_the_snapshot_and_falls_back(stage: Stage) -> None:
    stage.plan(0, 0)
    stage.launcher.runs_callbacks = False
    assert stage.run()
    stage.session.fence()
    stage.assert_saved(2)
    assert not stage.run()
    stage.assert_saved(4)
    stage.launcher.runs_callbacks = True
    assert [stage.run(), stage.run()] == [False, True]
    stage.assert_saved(6)


def test_a_python_error_in_the_gate_drops_the_snapshot(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt() -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(stage.session.clock_windows, "gate_fired", interrupt)
        assert stage.run()
    stage.session.fence()
    stage.assert_saved(2)
    assert not stage.run()
    stage.assert_saved(4)


def test_a_kernel_that_cannot_be_inspected_counts_as_a_write(stage: Stage) -> None:
    stage.plan(0, 0)
    assert stage.begin()
    stage.launcher.library.fake_fail(stage.launcher.compute)
    stage.update()
    stage.assert_saved(3)
    assert not stage.run()


def test_a_device_error_inside_the_launch_never_seals_wrong_bytes(stage: Stage) -> None:
    stage.plan(SIZE, SIZE)
    side, saved = stage.sim.create_stream(), 2
    for call in range(200):
        sealed, injected = stage.session.counters.sealed, stage.sim.state().injected
        assert stage.begin()
        stage.sim.fail(call)
        stage.compute()
        stage.update(stage.launcher.compute, side)
        stage.sim.fail(-1)
        stage.session.fence()
        assert stage.session.wait_for_copies(20)
        saved = stage.step if stage.session.counters.sealed > sealed else saved
        stage.assert_saved(saved)
        if stage.sim.state().injected == injected:
            break
        stage.run()
        stage.assert_saved(saved := stage.step)
    assert 20 < call < 199


@pytest.mark.parametrize(
    ("on_host", "kernel", "writes"),
    [
        (False, {"reads": 1000, "nbytes": 8}, False),
        (False, {"reads": 1000, "nbytes": 8, "mutates": True}, True),
        (False, {"reads": 1299, "nbytes": 8, "mutates": True}, True),
        (False, {"reads": 900, "nbytes": 101, "mutates": True}, True),
        (False, {"reads": 900, "nbytes": 100, "mutates": True}, False),
        (False, {"reads": 1300, "nbytes": 700, "mutates": True}, False),
        (False, {"output": 2050, "nbytes": 8}, True),
        (False, {"reads": 1000, "output": 1000, "nbytes": 8, "mutates": True, "view": True}, False),
        (True, {"reads": 9000, "nbytes": 512, "mutates": True}, True),
        (True, {"reads": 9000, "nbytes": 4, "mutates": True}, False),
        (True, {"reads": 9000, "nbytes": 512}, False),
    ],
)
def test_which_kernels_are_writes(
    launcher_on_device: KernelLauncher, on_host: bool, kernel: dict[str, Any], writes: bool
) -> None:
    launcher, reports = launcher_on_device, []
    watcher = Watcher(launcher.library, lambda report, *streams: reports.append(report))
    watcher.watch([(2000, 100), (1000, 300), (1100, 50)])
    watcher.arm(waits=True)
    launcher.compute_with(0, 0, 0.0)
    for _ in range(2):
        with launcher.kernel(None if on_host else launcher.compute, **kernel):
            pass
    watcher.close()
    assert reports == [Report.WRITE] * writes


def test_only_receives_before_the_first_write_are_windows(launcher_on_device: KernelLauncher) -> None:
    launcher, reports = launcher_on_device, []
    watcher = Watcher(launcher.library, lambda report, compute, stream: reports.append((report, compute)))
    weights = launcher.sim.malloc(SIZE)
    watcher.watch([(weights, SIZE)])
    watcher.arm(waits=True)
    launcher.communicate(0.0)
    launcher.communicate(0.0, Role.OTHER)
    with launcher.kernel(launcher.compute, Role.RECEIVE):  # a graph that uses only one stream
        pass
    launcher.update(weights, SIZE)
    launcher.communicate(0.0)
    watcher.close()
    expected = [Report.WAIT_BEGIN, Report.WAIT_END] * 2 + [Report.WRITE]
    assert reports == [(report, launcher.compute) for report in expected]
