"""Microbenchmarks of the copy engine: copy and digest throughput, window latency and the mutation check."""

from __future__ import annotations

import mmap
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import numpy.typing as npt
from _pattern import pattern
from _report import Report, interleave, median, ratio, timed

from baft_client.engine.base import CopyEngine, EngineState, Segment
from baft_client.engine.factory import load_engine
from baftd.scheduling.events import EventKind, unpack_events

__all__ = ["bench_copy_engine", "shared_memory"]

Bytes = npt.NDArray[np.uint8]


@contextmanager
def shared_memory(nbytes: int, directory: str = "/dev/shm") -> Iterator[Bytes]:
    """Map a prefaulted, unlinked tmpfs file, equivalent to a slot."""
    fd, name = tempfile.mkstemp(prefix=f"baftd-bench-{os.getpid()}-", dir=directory)
    os.unlink(name)
    try:
        os.posix_fallocate(fd, 0, nbytes)
        mapped = mmap.mmap(fd, nbytes)
    finally:
        os.close(fd)
    view = np.frombuffer(mapped, dtype=np.uint8)
    del mapped  # unmapped when the last view is released
    view[:] = 1
    yield view


def bench_copy_engine(report: Report, *, nbytes: int, rounds: int) -> None:
    """Report copy and digest throughput, window latency and the cost of the mutation check."""
    engine = load_engine(None)
    report.note(f"copy engine: {engine.name}, digests computed by the {'engine' if engine.digests else 'daemon'}")
    try:
        with shared_memory(nbytes) as slot:
            _speeds(report, engine, slot, rounds)
        _gate(report, engine, min(nbytes, 64 << 20), rounds)
        _windows(report, engine, min(nbytes, 16 << 20), rounds)
        _canary(report, engine, 1000 if nbytes >= 256 << 20 else 100, rounds)
    finally:
        engine.stop()


def _speeds(report: Report, engine: CopyEngine, slot: Bytes, rounds: int) -> None:
    state = pattern(slot.nbytes)
    source, target, size = state.ctypes.data, slot.ctypes.data, slot.nbytes
    tensor_size = max(1, size // 100 // 4096 * 4096)  # a hundred tensors
    table = engine.prepare(
        [Segment(source + at, at, min(tensor_size, size - at)) for at in range(0, size, tensor_size)]
    )

    def in_window() -> float:
        """Time a copy by the engine thread alone, with the window open."""
        engine.start(target, size, table)
        start = time.perf_counter()
        engine.open()
        while engine.state != EngineState.DONE:
            time.sleep(0.0005)  # 0.5% of the copy time; faster polling steals CPU from the copy on a busy machine
        elapsed = time.perf_counter() - start
        engine.close_window()
        return elapsed

    def flushed() -> float:
        engine.start(target, size, table)
        return timed(lambda: engine.flush(60.0))

    times = interleave(
        {
            "numpy": lambda: timed(lambda: np.copyto(slot, state)),
            "window": in_window,
            "flush": flushed,
            "digest": lambda: timed(lambda: engine.digest(target, size)),
        },
        rounds,
    )
    report.warn_if_noisy("copy_ratio", times["numpy"])
    report.add("copy_ratio", ratio(times["numpy"], times["window"]), unit="", goal=0.9, better="higher",
               how="copy and digest into a prefaulted slot; throughput relative to numpy.copyto")  # fmt: skip
    report.add("flush_ratio", ratio(times["numpy"], times["flush"]), unit="", goal=None, better="higher",
               how="like copy_ratio, but at the staging barrier, where the training thread helps")  # fmt: skip
    report.add("copy_gbps", median([size / t / 1e9 for t in times["window"]]), unit="GB/s", goal=None, better="higher",
               how="engine throughput, including the digest")  # fmt: skip
    report.add("digest_gbps", median([size / t / 1e9 for t in times["digest"]]), unit="GB/s", goal=None,
               better="higher", how="xxh3-128 of the slot, one thread")  # fmt: skip


def _gate(report: Report, engine: CopyEngine, nbytes: int, rounds: int) -> None:
    source, target = pattern(nbytes), np.ones(nbytes, dtype=np.uint8)
    table = engine.prepare([Segment(source.ctypes.data, 0, nbytes)])
    latencies: list[float] = []
    for _ in range(20 * rounds):
        if engine.state in (EngineState.DONE, EngineState.IDLE):
            engine.start(target.ctypes.data, nbytes, table)
        engine.open_window()
        deadline = time.perf_counter() + 0.0003
        while time.perf_counter() < deadline:
            time.sleep(0)
        start = time.perf_counter()
        engine.close_window()
        while engine.state == EngineState.COPYING:
            time.sleep(0)
        latencies.append((time.perf_counter() - start) * 1e6)
    engine.cancel()
    report.add("gate_close_us", median(latencies), unit="us", goal=200.0, better="lower",
               how="time from closing a window mid-copy until the engine thread stops")  # fmt: skip


def _windows(report: Report, engine: CopyEngine, nbytes: int, rounds: int) -> None:
    source, target = pattern(nbytes), np.ones(nbytes, dtype=np.uint8)
    table = engine.prepare([Segment(source.ctypes.data, 0, nbytes)])
    engine.start(target.ctypes.data, nbytes, table)

    def pairs() -> None:
        """Open and close windows with no byte quota while a copy is pending, as in most of a step."""
        for _ in range(500):
            engine.open_window(0)
            engine.close_window()

    pair = [timed(pairs) / 500 * 1e6 for _ in range(5 * rounds)]
    engine.flush(60.0)
    opening: list[float] = []
    first: list[float] = []
    for _ in range(20 * rounds):
        engine.start(target.ctypes.data, nbytes, table)
        engine.spans()
        deadline = time.perf_counter() + 0.001
        while time.perf_counter() < deadline:
            pass  # simulate compute on the training thread
        start = time.monotonic_ns()
        engine.open_window()
        opening.append((time.monotonic_ns() - start) / 1e3)
        time.sleep(0.002)  # simulate a wait
        engine.close_window()
        engine.flush(60.0)
        copy_event = next(
            (event for event in unpack_events(engine.spans()) if event.kind == EventKind.COPY_INSIDE), None
        )
        if copy_event is not None:
            first.append((copy_event.begin - start) / 1e3)
    report.add("window_pair_us", median(pair), unit="us", goal=1.5, better="lower",
               how="opening and closing a window with nothing to copy")  # fmt: skip
    report.add("window_open_us", median(opening), unit="us", goal=None, better="lower",
               how="opening a window that wakes the engine thread")  # fmt: skip
    if first:
        report.add("window_first_byte_us", median(first), unit="us", goal=200.0, better="lower",
                   how="time from opening a window until copying starts; excludes windows with no copy: "
                       f"{20 * rounds - len(first)} of {20 * rounds}")  # fmt: skip


def _canary(report: Report, engine: CopyEngine, tensors: int, rounds: int) -> None:
    arrays = [pattern(256 << 10) for _ in range(tensors)]
    table = engine.prepare([Segment(a.ctypes.data, i << 18, a.nbytes, 4) for i, a in enumerate(arrays)])
    other = np.ones(64 << 20, dtype=np.uint8)

    def cold() -> float:
        other[:] += np.uint8(1)  # evict the caches, so that samples come from DRAM as in a real step
        return timed(lambda: engine.canary(table)) * 1e3

    report.add("canary_ms", median([cold() for _ in range(3 * rounds)]), unit="ms", goal=None, better="lower",
               how=f"mutation check (two per snapshot): 16 elements of {tensors} tensors, cold caches")  # fmt: skip
