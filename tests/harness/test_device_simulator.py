"""Test that the simulated device enforces its rules. A lenient device would make the other tests meaningless."""

from __future__ import annotations

import ctypes
import mmap
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from baft_client.device.runtime import Direction, pack
from baftd.errors import Degraded
from scripts.harness.daemon import ROOT, wait_until
from scripts.harness.device.simulator import VENDORS, DeviceError, Kind, Simulator, Status

SIZE = 8192
MS = 1_000_000


class Bench:
    """A runtime with a copy stream, a device buffer and a pinned host buffer."""

    def __init__(self, sim: Simulator, runtime: Any) -> None:
        self.sim, self.runtime = sim, runtime
        self.compute, self.stream = sim.default_stream(), runtime.create_stream()
        self.device = sim.malloc(SIZE)
        self.host = runtime.allocate_host(SIZE)

    def download(self, stream: int | None = None, host: int | None = None) -> None:
        self.copy(host or self.host, self.device, Direction.TO_HOST, stream)

    def copy(self, target: int, source: int, direction: Direction, stream: int | None = None) -> None:
        self.runtime.enqueue(pack([(target, source, SIZE)]), direction, stream or self.stream)

    def mark(self, stream: int) -> int:
        event = self.runtime.create_event()
        self.runtime.record(event, stream)
        return event

    def increment(self, seconds: float = 0.0) -> None:
        self.sim.launch(self.compute, seconds, increment=(self.device, SIZE))

    def received(self) -> set[int]:
        return set(ctypes.string_at(self.host, SIZE))


@contextmanager
def open_bench(vendor: str = "cuda", **options: Any) -> Iterator[Bench]:
    with Simulator(**options) as sim:
        yield Bench(sim, sim.runtime(vendor))


def in_thread(work: Callable[[], object]) -> object:
    """Return the result or the Degraded error of `work` in a new thread."""
    results: list[object] = []

    def run() -> None:
        try:
            results.append(work())
        except Degraded as error:
            results.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    thread.join(30)
    return results[0]


@pytest.mark.parametrize("vendor", VENDORS)
def test_event_times_follow_the_schedule(vendor: str) -> None:
    with open_bench(vendor, to_host_rate=SIZE / 0.002, copy_latency=0.0) as bench:
        sim, runtime, other = bench.sim, bench.runtime, bench.runtime.create_stream()
        sim.pause()
        start = bench.mark(bench.compute)
        bench.increment(0.003)
        sim.collective(bench.compute, 0.004)
        computed = bench.mark(bench.compute)
        for stream in (bench.stream, other):
            runtime.wait(stream, computed)
            bench.download(stream)
        ends = [bench.mark(bench.stream), bench.mark(other)]
        assert not runtime.query(computed)
        assert bench.received() == {0}
        sim.pause(False)
        sim.drain()
        assert sorted(runtime.elapsed_ms(start, end) for end in ends) == [9.0, 11.0], "the copies share one link"
        assert [op.end_ns - op.start_ns for op in sim.trace(Kind.KERNEL, Kind.COLLECTIVE)] == [3 * MS, 4 * MS]
        assert bench.received() == {1}
        assert sim.counters().host_syncs == 0


@pytest.mark.parametrize("kernel_first", [True, False])
def test_a_copy_that_overlaps_a_kernel_is_torn(kernel_first: bool) -> None:
    with open_bench(to_host_rate=SIZE / 0.002) as bench:
        bench.sim.pause()
        bench.sim.launch(bench.stream if kernel_first else bench.compute, 0.001)
        bench.increment(0.002)
        bench.download()
        bench.sim.pause(False)
        bench.sim.drain()
        assert bench.received() == {0, 1}


@pytest.mark.parametrize(("ordered", "results"), [(True, {(1,)}), (False, {(0,), (0, 1), (1,)})])
def test_seeds_produce_every_order_that_events_allow(ordered: bool, results: set[tuple[int, ...]]) -> None:
    found = set()
    for seed in range(40):
        with open_bench(seed=seed) as bench:
            bench.increment()
            if ordered:
                bench.runtime.wait(bench.stream, bench.mark(bench.compute))
            bench.download()
            bench.sim.drain()
            found.add(tuple(sorted(bench.received())))
    assert found == results


def test_kernel_effects() -> None:
    with Simulator() as sim:
        address, seen = sim.malloc(5), []
        sim.launch(0, fill=(address, 5, 7))
        sim.launch(0, write=(address + 1, b"\0\1\2"))
        sim.launch(0, increment=(address, 5))
        sim.launch(0, callback=lambda: seen.append(sim.read(address, 5)))
        sim.synchronize(0)
        assert seen == [b"\10\1\2\3\10"]


def test_the_lead_and_the_queue_limit_the_host() -> None:
    with Simulator(lead=0.0) as sim:
        sim.launch(0, 0.001)
        assert sim.state().pending == 0
    with Simulator(seed=0, lead=0.003) as sim:
        for _ in range(10):
            sim.launch(0, 0.001)
        assert sim.state().pending == 3
    with Simulator(seed=0, queue_depth=4) as sim:
        for _ in range(10):
            sim.launch(0)
        assert (sim.state().pending, sim.counters().queue_stalls) == (4, 6)


def test_a_dead_peer_blocks_only_its_stream() -> None:
    with open_bench() as bench:
        ticket = bench.sim.hold(bench.compute)
        stuck = bench.mark(bench.compute)
        bench.download()
        copied = bench.mark(bench.stream)
        wait_until(lambda: bench.runtime.query(copied), "the copy")
        before = bench.sim.counters(this_thread=True).repeated_polls
        assert not any(bench.runtime.query(stuck) for _ in range(3))
        assert bench.sim.counters(this_thread=True).repeated_polls == before + 2
        bench.sim.release(ticket)
        wait_until(lambda: bench.runtime.query(stuck), "the released stream")


@pytest.mark.parametrize("vendor", VENDORS)
def test_a_pageable_copy_blocks_the_host(vendor: str) -> None:
    with open_bench(vendor, seed=0) as bench:
        buffer = ctypes.create_string_buffer(SIZE)
        bench.increment()
        bench.download(bench.compute, ctypes.addressof(buffer))
        assert set(buffer.raw) == {1}
        assert bench.sim.counters().blocking_calls == 1


def free_in_use(bench: Bench) -> None:
    bench.download()
    bench.runtime.free_host(bench.host)


def destroy_busy_stream(bench: Bench) -> None:
    bench.download()
    bench.runtime.destroy_stream(bench.stream)


def copy_freed_memory(bench: Bench) -> None:
    bench.sim.free(bench.device)
    bench.download()


def unmap_pinned_memory(bench: Bench) -> None:
    with mmap.mmap(-1, SIZE) as memory:
        address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
        bench.runtime.register_host(address, SIZE)
    bench.runtime.unregister_host(address)


MISUSES: dict[str, Callable[[Bench], object]] = {
    "not allocated device memory": copy_freed_memory,
    "is not host memory": lambda b: b.copy(b.device, b.device, Direction.TO_DEVICE),
    "bytes at": lambda b: b.copy(b.host, b.host, Direction.TO_DEVICE),
    "crosses the boundary": lambda b: b.download(host=b.host - 1),
    "memory of device 1": lambda b: b.copy(b.host, b.sim.malloc(SIZE, 1), Direction.TO_HOST),
    "pending operations use": free_in_use,
    "has pending work": destroy_busy_stream,
    "not complete": lambda b: b.runtime.elapsed_ms(b.mark(b.stream), b.mark(b.stream)),
    "already pinned": lambda b: b.runtime.register_host(b.host, SIZE),
    "unmapped while it was pinned": unmap_pinned_memory,
}


@pytest.mark.parametrize("vendor", VENDORS)
@pytest.mark.parametrize("message", MISUSES)
def test_misuse_fails_and_is_recorded(vendor: str, message: str) -> None:
    with open_bench(vendor, seed=0) as bench:
        with pytest.raises(Degraded):
            MISUSES[message](bench)
        with pytest.raises(AssertionError, match=message):
            bench.sim.assert_clean(released=False)


def test_freeing_cuda_memory_waits_for_a_dead_peer() -> None:
    with open_bench(hang_timeout=0.01) as bench:
        bench.sim.hold(bench.compute)
        with pytest.raises(Degraded):
            bench.runtime.free_host(bench.host)
        assert "never ends" in bench.sim.misuses()[0]


def test_an_error_stays_pending_until_it_is_read() -> None:
    with Simulator() as sim:
        sim.fail()
        assert sim.lib.cudaSetDevice(0) == 999
        with pytest.raises(DeviceError) as caught:
            sim.launch(0)
        assert caught.value.status is Status.ERROR_PENDING
        sim.launch(0)


@pytest.mark.parametrize("vendor", VENDORS)
def test_a_sticky_error_ends_all_work(vendor: str) -> None:
    with open_bench(vendor, seed=0) as bench:
        bench.increment()
        bench.sim.fail(1, sticky=True)
        bench.download()
        for _ in range(2):
            with pytest.raises(Degraded):
                bench.runtime.create_event()
        with pytest.raises(DeviceError):
            bench.increment()
        assert (bench.sim.state().pending, bench.sim.state().injected) == (0, 1)


@pytest.mark.parametrize("vendor", VENDORS)
def test_a_query_from_another_thread_invalidates_a_capture(vendor: str) -> None:
    with open_bench(vendor) as bench:
        event = bench.mark(bench.stream)
        with pytest.raises(DeviceError), bench.sim.capture(bench.compute):
            result = in_thread(lambda: (bench.sim.set_device(0), bench.runtime.query(event)))
        assert isinstance(result, Degraded)


def test_a_new_thread_has_no_ascend_context() -> None:
    with open_bench("ascend") as bench:
        assert "107002" in str(in_thread(bench.runtime.create_event))


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_calls_after_a_fork_fail_and_are_counted() -> None:
    with Simulator() as sim:
        if not (pid := os.fork()):
            os._exit(sim.lib.cudaSetDevice(0))
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 3
        assert sim.state().calls_after_fork == 1


def test_the_host_cannot_read_device_memory() -> None:
    program = (
        "import ctypes, resource; from scripts.harness.device.simulator import Simulator;"
        "resource.setrlimit(resource.RLIMIT_CORE, (0, 0)); ctypes.string_at(Simulator().malloc(8), 8)"
    )
    environ = {**os.environ, "PYTHONPATH": f"{ROOT}:{ROOT / 'clients'}"}
    result = subprocess.run([sys.executable, "-c", program], env=environ, capture_output=True, timeout=60)
    assert result.returncode == -signal.SIGSEGV, result.stderr
