"""Benchmark the pipeline observer: events per step times the cost per event, as a share of a 100 ms step.

Four ranks train small stages over gloo and count the events that `baft_torch` observes in one step. One process then
measures each kind of event by alternating batches of observed and unobserved calls, with the real recorder and copy
engine and a pending copy. It also measures calls 0.5 ms apart, when caches are cold and the copy thread is asleep. That
thread is woken during a wait, when the rank is idle anyway.
"""

from __future__ import annotations

import contextlib
import math
import multiprocessing
import sys
import time
import types
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from _ports import free_port
from _report import Report, make_parser, median
from torch import nn
from torch.distributed.pipelining import PipelineStage, schedules

from baft_client.engine.base import Segment
from baft_client.engine.factory import load_engine
from baft_client.windows.recorder import Recorder
from baft_client.windows.tracker import NO_LIMIT, Windows
from baft_torch._observe.observe import PipelineObserver
from baft_torch._observe.waits import WaitTracker
from baftd.scheduling.events import OPERATIONS, WAITS, EventKind, unpack_events

STEP_US = 100_000.0
"""Step time that the goal refers to, in microseconds."""
CALLS = 200
"""Consecutive calls per sample."""
RANKS, MICRO, DIM = 4, 8, 8
SCHEDULES = {"Schedule1F1B": 1, "ScheduleInterleaved1F1B": 2, "ScheduleDualPipeV": 2}
"""Stages per rank, by schedule."""
PAUSE = 0.0005
"""Seconds to sleep before and during a call in the cold-cache measurement."""


def main() -> None:
    """Run the benchmark and print the report. A missed goal does not change the exit code."""
    options = make_parser(__doc__ or "").parse_args()
    quick: bool = options.quick
    report = Report("observer")
    names = ["Schedule1F1B"] if quick else list(SCHEDULES)
    counted = count_events(names)
    with Costs() as costs:
        warm = costs.measure(5 if quick else 60, CALLS)
        cold = costs.measure(20 if quick else 300, 1)
    for kind, cost in warm.items():
        report.add(f"{kind}_us", cost, unit="us", goal=None, better="lower", how=DESCRIPTIONS[kind])
    for name in names:
        report_share(report, name, counted[name], warm, cold)
    if quick:
        report.note("--quick is a smoke test; these results are not meaningful")
    report.print(as_json=options.json)


Measured = dict[str, tuple[float, float]]
"""Cost in microseconds and its standard error, by event kind."""


def report_share(report: Report, name: str, counted: list[Counter[str]], warm: Measured, cold: Measured) -> None:
    """Report the per-step cost on the rank where it is highest."""
    worst = max(range(RANKS), key=lambda rank: total(counted[rank], warm)[0])
    seen = ", ".join(f"{number} x {kind}" for kind, number in counted[worst].items())
    first = name == "Schedule1F1B"
    short = "observer" if first else f"observer_{name.removeprefix('Schedule').lower()}"
    for figure, costs, goal, how in (
        (f"{short}_percent_of_100ms", warm, 0.1 if first else None, f"{name}, 4 ranks, 8 micro-batches: {seen}"),
        (f"{short}_cold_percent_of_100ms", cold, None, "with cold caches and the copy thread asleep"),
    ):
        value, error = total(counted[worst], costs)
        percent = value / STEP_US * 100, error / STEP_US * 100
        report.add(figure, percent, unit="%", goal=goal, better="lower", how=how)


def total(counted: Counter[str], costs: Measured) -> tuple[float, float]:
    """Return the cost per step in microseconds, and its standard error."""
    value = sum(number * costs[kind][0] for kind, number in counted.items())
    return value, math.sqrt(sum((number * costs[kind][1]) ** 2 for kind, number in counted.items()))


# ------------------------------------------------------------------------------------ event counts


def count_events(names: list[str]) -> dict[str, list[Counter[str]]]:
    """Return each rank's event counts for one step of each schedule."""
    port = free_port()
    context = multiprocessing.get_context("fork")
    results: Any = context.Queue()
    ranks = [context.Process(target=train, args=(rank, port, names, results)) for rank in range(RANKS)]
    for process in ranks:
        process.start()
    try:
        by_rank = dict(results.get(timeout=120) for _ in ranks)
    finally:
        for process in ranks:
            process.join(10)
            if process.is_alive():
                process.kill()
                process.join()
    return {name: [Counter(by_rank[rank][name]) for rank in range(RANKS)] for name in names}


def train(rank: int, port: int, names: list[str], results: Any) -> None:
    """Run two steps of each schedule on one rank and count the events of the second."""
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    store = dist.TCPStore("127.0.0.1", port, RANKS, rank == 0)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=RANKS)
    counts = {}
    for name in names:
        chunks = SCHEDULES[name]
        stages = chunks * RANKS
        local_stages = [rank, stages - 1 - rank] if name == "ScheduleDualPipeV" else list(range(rank, stages, RANKS))
        cpu = torch.device("cpu")
        stage_objects = [
            PipelineStage(nn.Sequential(nn.Linear(DIM, DIM), nn.Tanh()), at, stages, cpu) for at in local_stages
        ]
        schedule = getattr(schedules, name)(
            stage_objects if chunks > 1 else stage_objects[0], MICRO, loss_fn=nn.functional.mse_loss
        )
        recorder = Recorder()
        windows = Windows(recorder)
        calls: Counter[str] = Counter()
        with counting(schedules, "_batch_p2p", calls, "start"), counting(dist.Work, "wait", calls, "work"):
            observer = PipelineObserver(schedule, recorder, windows)
            for _ in range(2):
                calls.clear()
                recorder.take()
                windows.begin((), NO_LIMIT, 0)
                batch = torch.randn(MICRO, DIM)
                last = stages - 1 in local_stages
                schedule.step(*((batch,) if 0 in local_stages else ()), **({"target": batch} if last else {}))
            observer.detach()
        kinds = Counter(event.kind for event in unpack_events(recorder.take()[0]))
        counts[name] = {
            "operation": sum(kinds[kind] for kind in OPERATIONS),
            "wait": sum(kinds[kind] for kind in WAITS),
            "start": calls["start"],
            "work": calls["work"],
            "loss": MICRO * chunks if stages - 1 in local_stages else 0,
            "step": kinds[EventKind.SCHEDULE],
        }
    results.put((rank, counts))
    dist.barrier()
    dist.destroy_process_group()


@contextlib.contextmanager
def counting(owner: Any, name: str, calls: Counter[str], what: str) -> Iterator[None]:
    """Count the calls of `owner.name`."""
    inner = getattr(owner, name)

    def counted(*args: Any, **kwargs: Any) -> Any:
        calls[what] += 1
        return inner(*args, **kwargs)

    setattr(owner, name, counted)
    try:
        yield
    finally:
        setattr(owner, name, inner)


# ------------------------------------------------------------------------------------ event costs

DESCRIPTIONS = {
    "operation": "a stage operation, such as forward or backward: one record",
    "wait": "waiting for a batch of sends or receives: one record and one window, with a copy pending",
    "start": "starting sends or receives, which the observer classifies",
    "work": "a Work.wait nested in such a wait, which is passed through",
    "loss": "the schedule's loss check on the rank with the last stage",
    "step": "schedule.step(): one record and the window at the end of the step",
}


class FakeSchedule:
    """A stand-in for a torch schedule and the module functions that it calls. Its calls do nothing or sleep."""

    def __init__(self, name: str) -> None:
        self.pause = 0.0
        self.inside = 0
        """Nanoseconds slept during the last call."""
        works, started = [object()], [types.SimpleNamespace(op=dist.irecv)]
        self.module = types.ModuleType(name)
        self.module.__dict__["_batch_p2p"] = lambda operations, desc=None: self._work() or list(works)
        self.module.__dict__["_wait_batch_p2p"] = lambda work: self._work()
        sys.modules[name] = self.module
        methods = {"__module__": name, "step": lambda schedule: self.body(), "_has_backward": True,
                   "_maybe_compute_loss": lambda schedule, stage, out, target, micro, loss: self._work()}  # fmt: skip
        stages = {"stage_index": 0, "group_size": 2, "is_last": True,
                  "backward_one_chunk": lambda stage, bwd_chunk_id, loss=None, full_backward=True, last_backward=False:
                      self._work()}  # fmt: skip
        self.schedule: Any = type("Schedule", (), methods)()
        self.schedule._stage = stage = type("Stage", (), stages)()
        self.body: Callable[[], None] = self.wait_once
        self.works: Any = works
        self.started = started
        self.calls: dict[str, Callable[[], object]] = {
            "operation": lambda: stage.backward_one_chunk(0, loss=None, last_backward=False),
            "wait": lambda: self.module._wait_batch_p2p(self.works),
            "start": lambda: self.module._batch_p2p(started, desc="fwd_recv"),
            "loss": lambda: self.schedule._maybe_compute_loss(stage, None, None, 0, None),
        }

    def _work(self) -> None:
        if self.pause:
            began = time.perf_counter_ns()
            time.sleep(self.pause)
            self.inside = time.perf_counter_ns() - began

    def wait_once(self) -> None:
        """Wait once, since the observer falls back to plain mode for a schedule that never waits."""
        self.works = self.module._batch_p2p(self.started)
        self.module._wait_batch_p2p(self.works)

    def sample(self, call: Callable[[], object] | None, calls: int) -> float:
        """Return the microseconds per call, excluding sleep. If `call` is None, time schedule.step() itself."""
        elapsed: list[int] = []
        self.pause = PAUSE if calls == 1 else 0.0

        def run_calls(function: Callable[[], object]) -> None:
            self.inside = 0
            time.sleep(self.pause)
            start = time.perf_counter_ns()
            for _ in range(calls):
                function()
            elapsed.append(time.perf_counter_ns() - start - self.inside)

        if call is None:
            self.body = self._work
            run_calls(self.schedule.step)
        else:
            self.body = lambda: run_calls(call)
            self.schedule.step()
        return elapsed[0] / calls / 1e3


class Costs:
    """Measures event costs with an observed and an unobserved schedule, a copy engine and a one-rank process group."""

    def __init__(self) -> None:
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        self._reduced = dist.all_reduce(torch.ones(1), async_op=True)
        self._reduced.wait()
        bare_wait = dist.Work.wait
        self._source, self._slot = (np.ones(256 << 20, dtype=np.uint8) for _ in range(2))
        self._engine = load_engine(None)
        self._table = self._engine.prepare([Segment(self._source.ctypes.data, 0, self._source.nbytes)])
        self._recorder = Recorder()
        self._windows = Windows(self._recorder)
        self._bare, self._instrumented = FakeSchedule("bench_bare"), FakeSchedule("bench_seen")
        self._waits = WaitTracker(self._windows, self._recorder, pipeline=True)
        self._observer = PipelineObserver(self._instrumented.schedule, self._recorder, self._windows, waits=self._waits)
        self._bare.calls["work"] = lambda: bare_wait(self._reduced)
        self._instrumented.calls["work"] = self._reduced.wait

    def __enter__(self) -> Costs:
        self._bare.schedule.step()
        self._instrumented.schedule.step()
        if self._observer.infers_waits:
            raise RuntimeError("the observer detected no waits in the benchmark's schedule")
        return self

    def __exit__(self, *exception: object) -> None:
        self._observer.detach()
        self._waits.close()
        self._engine.stop()
        dist.destroy_process_group()

    def measure(self, samples: int, calls: int) -> Measured:
        """Return the extra cost of each event kind over an unobserved call, with `calls` calls per sample."""
        series: dict[str, list[float]] = {kind: [] for kind in DESCRIPTIONS}
        for _ in range(samples):
            for kind in DESCRIPTIONS:
                bare = self._bare.sample(self._bare.calls.get(kind), calls)
                series[kind].append(self._observed(kind, calls) - bare)
        return {kind: median(values) for kind, values in series.items()}

    def _observed(self, kind: str, calls: int) -> float:
        """Take one sample during a snapshot, with a quota of 64 KiB per window."""
        self._engine.start(self._slot.ctypes.data, self._slot.nbytes, self._table)
        self._recorder.take()
        self._windows.begin((), 64 << 10, 0)
        self._windows.arm(self._engine, None)
        self._waits.boundary()
        self._waits.covered = kind == "work"
        try:
            return self._instrumented.sample(self._instrumented.calls.get(kind), calls)
        finally:
            self._waits.covered = False
            self._waits.fence()
            self._windows.end()
            self._engine.cancel()


if __name__ == "__main__":
    main()
