"""Two ranks that take turns waiting for each other, with faulty copy windows in the middle third of the steps.

    python -m tests.support.programs.torch_fault_job --kind vanish --steps 40 --out DIR

The kinds of fault are:

- vanish: no rank waits, and both compute for the same total time.
- shrink: the waits are very short.
- overlap: windows are nested, closed out of order, and kept open across the staging barrier.
- unclosed: windows are never closed.
- raise: the awaited operation raises.

Each rank writes DIR/steps-<rank>.json with the step timings that it sent to the daemon, its counters, and whether a
second attempt restores the first attempt's state bit for bit.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import baft_torch
from baftd.scheduling.events import EventKind, unpack_events
from baftd.wire.messages import Timings
from tests.support.fakes.throttled import throttle

KINDS = ("vanish", "shrink", "overlap", "unclosed", "raise")
ELEMENTS = 2 << 20
"""Elements in the parameter. With the optimizer's state, that makes 16 MiB."""
TURNS, OPERATION = 4, 0.008
"""Turns per step, and the seconds that a rank computes in each turn while the other waits."""


class Model(nn.Module):
    """A model with one large parameter."""

    def __init__(self, rank: int) -> None:
        super().__init__()
        torch.manual_seed(rank)
        self.weight = nn.Parameter(torch.rand(ELEMENTS))

    def forward(self, factor: float) -> torch.Tensor:
        """Return a scalar."""
        return (self.weight * factor).sum()


class Rank:
    """The model, optimizer and training step of one rank."""

    def __init__(self, kind: str, rank: int) -> None:
        self.kind, self.rank = kind, rank
        self.model = Model(rank)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-3, momentum=0.9)
        self.token = torch.zeros(1)

    def turn(self, seconds: float) -> None:
        """Let each rank compute once while the other waits."""
        for first in (0, 1):
            if first == self.rank:
                time.sleep(seconds)
                dist.isend(self.token, 1 - self.rank).wait()
            else:
                dist.irecv(self.token, 1 - self.rank).wait()

    def step(self, number: int, ckpt: baft_torch.Checkpointer, *, wrong: bool) -> None:
        """Run all turns and the update. If `wrong`, inject the fault."""
        windows = ckpt._session.windows
        kind = self.kind if wrong else ""
        for _ in range(TURNS):
            if kind == "vanish":
                time.sleep(2 * OPERATION)
            elif kind == "shrink":
                self.turn(OPERATION / 100)
                time.sleep(2 * OPERATION)
            elif kind == "overlap":
                windows.enter(EventKind.WAIT_DATA)
                self.turn(OPERATION)
                windows.enter(EventKind.WAIT_COLLECTIVE)
                windows.leave()
                windows.leave()
                windows.leave()
            elif kind == "unclosed":
                self.turn(OPERATION)
                windows.enter(EventKind.WAIT_DATA)
            elif kind == "raise":
                self.turn(OPERATION)
                work = dist.all_reduce(self.token, async_op=True)
                try:
                    work.wait("soon")  # type: ignore[arg-type]
                except TypeError:
                    work.wait()
            else:
                self.turn(OPERATION)
        self.model(1e-4 * (number + 1)).backward()
        if kind == "overlap":
            windows.enter(EventKind.TAIL)
        self.optimizer.step()
        if kind == "overlap":
            windows.leave()
        self.optimizer.zero_grad()

    def digest(self) -> str:
        """Return a digest of the saved model and optimizer state."""
        found = hashlib.sha256(self.model.weight.detach().numpy().tobytes())
        for state in self.optimizer.state.values():
            found.update(state["momentum_buffer"].numpy().tobytes())
        return found.hexdigest()


def watch(ckpt: baft_torch.Checkpointer) -> list[Timings]:
    """Return a list that collects all timings sent to the daemon from now on."""
    told: list[Timings] = []
    periods = ckpt._session._timings
    tell = periods._send

    def both(make: Callable[[], Timings]) -> None:
        message = make()
        told.append(message)
        tell(lambda: message)

    periods._send = both
    return told


def watch_unreported(ckpt: baft_torch.Checkpointer) -> list[int]:
    """Return a list that collects the steps which the rank skips without a report, because its daemon is slow."""
    steps: list[int] = []
    skips = ckpt._session._skips
    skip = skips.skip

    def both(step: int, *args: Any, notify: bool = True, **kwargs: Any) -> Any:
        if not notify:
            steps.append(step)
        return skip(step, *args, notify=notify, **kwargs)

    skips.skip = both  # type: ignore[method-assign]
    return steps


def events_of(message: Timings) -> list[tuple[str, int, int, int]]:
    """Return (kind, begin, end, amount) of window, barrier and copy events, in ns since the step began."""
    kinds = (EventKind.WINDOW, EventKind.FENCE, EventKind.COPY_INSIDE, EventKind.COPY_OUTSIDE, EventKind.COPY_FENCE)
    found = [each for each in unpack_events(message.events) if each.kind in kinds]
    return [(e.kind.name, e.begin - message.begun, e.end - message.begun, e.amount) for e in found]


def main() -> None:
    """Run one rank."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--kind", choices=KINDS, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--start", default="0")
    parser.add_argument("--throttle", type=int, default=0, help="maximum copy rate in bytes per second")
    args = parser.parse_args()
    torch.set_num_threads(1)
    rank = int(os.environ["RANK"])
    dist.init_process_group("gloo", rank=rank, world_size=int(os.environ["WORLD_SIZE"]))
    if args.throttle:
        throttle(baft_torch, args.throttle)
    mine = Rank(args.kind, rank)
    ckpt = baft_torch.attach(mine.model, mine.optimizer, job="faulty", audit=1)
    ckpt._session.windows.register("turns")
    told, unreported = watch(ckpt), watch_unreported(ckpt)
    assert ckpt.resume() == 0
    had: dict[int, str] = {}
    third = args.steps // 3
    for number in range(args.steps):
        mine.step(number, ckpt, wrong=third <= number < 2 * third)
        ckpt.step()
        had[ckpt.steps] = mine.digest()
    ckpt.fence()
    last_sealed: list[int | None] = [None, None]
    dist.all_gather_object(last_sealed, ckpt._session._snapshots.last_sealed)
    if last_sealed[0] == last_sealed[1]:  # a step that only one rank had a slot for is never committed
        assert ckpt._session.settle(20.0)
    counters = ckpt.counters
    ckpt.close()
    dist.barrier()  # wait until all ranks have detached
    again = Rank(args.kind, rank + 7)
    second = baft_torch.attach(again.model, again.optimizer, job="faulty")
    resumed = second.resume(takeover=True)
    result: dict[str, Any] = {
        "told": [{**{name: getattr(each, name) for name in FIELDS}, "events": events_of(each)} for each in told],
        "sealed": counters.sealed, "torn": counters.torn, "audits": counters.audits,
        "skipped": dict(counters.skipped), "unreported": len(unreported), "boundaries": counters.boundaries,
        "resumed": resumed, "same": again.digest() == had[resumed],
    }  # fmt: skip
    (args.out / f"steps-{rank}.json").write_text(json.dumps(result))
    second.close()
    dist.barrier()
    dist.destroy_process_group()


FIELDS = ("step", "period", "copied", "plan", "in_windows", "outside", "at_fence", "fence_ns", "overruns", "lost")

if __name__ == "__main__":
    main()
