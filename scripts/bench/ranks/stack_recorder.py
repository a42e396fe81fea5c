"""The part that the PyTorch ranks of stacks.py share: simulated device time, and the record of their steps."""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch

from baftd.pipeline.events import unpack_events
from baftd.wire.client import Connection
from baftd.wire.messages import TraceReply, TraceRequest


class Recorder:
    """Records one rank's steps and simulated device work.

    Attributes:
        spec: Has `method` (none, baftd or own), `steps` to train, `job`, a `scratch` directory and the stack's entries.
    """

    def __init__(self) -> None:
        """Read the spec from the command line, and create the process group that the benchmark ends."""
        os.setpgid(0, 0)
        self.spec: dict[str, Any] = json.loads(sys.argv[1])
        self._marks: list[float] = []
        self._busy: list[tuple[int, int]] = []
        self._events: dict[int, list[Any]] = {}

    def mark_step(self) -> None:
        """Record that a step begins."""
        self._marks.append(time.monotonic())
        if self.spec["method"] == "baftd" and len(self._marks) == self.spec["steps"]:
            self._read_trace()

    def _read_trace(self) -> None:
        """Keep this rank's events, which the daemon discards when the job finishes."""
        with Connection(Path(os.environ["BAFTD_RUN_DIR"], "baftd.sock"), connect_timeout=5.0) as connection:
            trace = connection.request(TraceRequest(job=self.spec["job"]), 30.0)
        assert isinstance(trace, TraceReply)
        rank = int(os.environ["RANK"])
        self._events = {step.step: list(unpack_events(step.events)) for step in trace.steps if step.rank == rank}

    def simulate_device(self, output: torch.Tensor, forward: float) -> None:
        """Sleep for `forward` seconds now, and twice as long when the backward pass reaches a stage's `output`."""
        self._sleep(forward)
        if output.requires_grad:
            output.register_hook(lambda _: self._sleep(2 * forward))  # type: ignore[no-untyped-call]

    def _sleep(self, seconds: float) -> None:
        begin = time.monotonic_ns()
        time.sleep(seconds)
        self._busy.append((begin, time.monotonic_ns()))

    def write(self) -> None:
        """Write the record, after the last step."""
        record = {"marks": self._marks, "busy": self._busy, "events": self._events}
        Path(f"{self.spec['record']}.{os.environ['RANK']}").write_text(json.dumps(record))
