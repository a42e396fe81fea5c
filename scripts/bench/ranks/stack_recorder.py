"""The side of a PyTorch stage that `_stacks.py` drives: simulated device time, and blocks of steps.

_blocks.py describes the lines on stdin and stdout. A job has only one method.
"""

from __future__ import annotations

import gc
import json
import os
import sys
import time
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from typing import Any

import torch

from baft_client import LoopCheckpointer


class Recorder:
    """Records one rank's steps and simulated device work, and waits between blocks.

    Attributes:
        spec: Has `method` (none, baftd or own), `steps` to train, `job`, a `scratch` directory and the stack's entries.
    """

    def __init__(self) -> None:
        """Read the spec, take over stdout, and create the process group that the benchmark ends."""
        os.setpgid(0, 0)
        self._parent = os.fdopen(os.dup(1), "w")
        os.dup2(2, 1)  # the programs log to stdout
        self.spec: dict[str, Any] = json.loads(sys.argv[1])
        self._block_length = 1  # the first reply tells the parent that the program is set up
        self._completed = 0
        self._began: float | None = None
        self._steps: list[dict[str, Any]] = []
        self._busy: list[tuple[int, int]] = []

    def mark_step(self) -> None:
        """Record that a step begins, and that the previous one has ended."""
        now = time.perf_counter()
        if self._began is not None:
            self._steps.append({"boundary": self._completed, "seconds": now - self._began, "busy": self._busy})
            self._completed += 1
        self._began = now
        self._busy = []
        if len(self._steps) == self._block_length:
            with self._paused():
                self._next_block()

    def _next_block(self) -> None:
        print(json.dumps({"steps": self._steps}), file=self._parent, flush=True)
        self._block_length = json.loads(input())["steps"]
        self._steps = []
        self._began = time.perf_counter()

    def _paused(self) -> AbstractContextManager[None]:
        """Keep the daemon from taking the wait for one very slow step."""
        return self._checkpointer.paused() if self.spec["method"] == "baftd" else nullcontext()

    @cached_property
    def _checkpointer(self) -> LoopCheckpointer:
        """The checkpointer that the integration has created. Not every integration exposes it."""
        gc.collect()
        (checkpointer,) = (value for value in gc.get_objects() if LoopCheckpointer in type(value).__mro__)
        return checkpointer  # type: ignore[no-any-return]

    def simulate_device(self, output: torch.Tensor, forward: float) -> None:
        """Sleep for `forward` seconds now, and twice as long when the backward pass reaches a stage's `output`."""
        self._sleep(forward)
        if output.requires_grad:
            output.register_hook(lambda _: self._sleep(2 * forward))  # type: ignore[no-untyped-call]

    def _sleep(self, seconds: float) -> None:
        begin = time.monotonic_ns()
        time.sleep(seconds)
        self._busy.append((begin, time.monotonic_ns()))
