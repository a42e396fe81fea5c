"""The side of a pipeline stage that `_mindspore_pipeline.py` drives. Import it first, because it takes over stdout.

_blocks.py describes the lines on stdin and stdout.
"""

# ruff: noqa: E402
from __future__ import annotations

import json
import os
import time
from collections.abc import Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any

os.setpgid(0, 0)  # new process group, so that the parent can kill it
_parent = os.fdopen(os.dup(1), "w")
os.dup2(2, 1)  # MindSpore prints its runtime settings to stdout, and MindFormers its log

from mindspore.train import Callback
from mindspore.train.callback._checkpoint import _wait_async_save_ckpt

from baftd.scheduling.events import unpack_events
from scripts.harness.auto_parallel import kernels


class Blocks(Callback):  # type: ignore[misc]
    """Measures steps, and waits between blocks. A step runs from one call of this callback to the next."""

    def __init__(self, savers: Mapping[str, Any], directory: str) -> None:
        """Take the framework's checkpoint callback of each method, and the directory in which they save."""
        self._savers, self._directory = savers, directory
        self._request: dict[str, Any] = {"steps": 1}  # the reply tells the parent that the graph is compiled
        self._steps: list[dict[str, Any]] = []
        self._began, self._sealed = time.perf_counter(), 0
        self._gaps: list[tuple[int, int]] = []
        self._receive, kernels.functions["Receive"] = kernels.functions["Receive"], self._timed_receive

    def state_dict(self) -> dict[str, Any]:
        """Keep the measurements out of the snapshots."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Do nothing."""

    def on_train_step_end(self, run_context: Any) -> None:
        """Record the step, and save it unless `BaftCallback`, which runs last, does so."""
        now = time.perf_counter()
        ckpt = next((one.ckpt for one in run_context.original_args().list_callback if hasattr(one, "ckpt")), None)
        self._steps.append({"seconds": now - self._began, "gaps": self._gaps, **self._describe_snapshot(ckpt)})
        self._began, self._gaps = now, []
        if len(self._steps) == self._request["steps"]:
            with ckpt.paused() if ckpt else nullcontext():  # or the daemon would see one very slow step
                self._next_block()
        if saver := self._savers.get(self._request["method"]):
            saver.step_end(run_context)

    def _next_block(self) -> None:
        _wait_async_save_ckpt("thread")
        files = Path(self._directory).rglob("*.safetensors")
        self._steps[-1]["file_bytes"] = max((file.stat().st_size for file in files), default=0)
        print(json.dumps({"steps": self._steps}), file=_parent, flush=True)
        self._request = json.loads(input())
        self._steps, self._began = [], time.perf_counter()

    def _timed_receive(self, call: kernels.Call) -> None:
        began = time.monotonic_ns()
        self._receive(call)
        self._gaps.append((began, time.monotonic_ns()))

    def _describe_snapshot(self, ckpt: Any) -> dict[str, Any]:
        """Describe the snapshot that was copied during this step, if there was one."""
        if ckpt is None or (counters := ckpt.counters).sealed == self._sealed:
            return {}
        self._sealed = counters.sealed
        layout = ckpt._session._layout
        copied = type(layout).copied(layout)
        layout.copied = lambda: copied  # the spans can be read only once, and the step boundary needs them too
        return {
            "gate": ckpt._session.gate,
            "held_ms": counters.last_held_ms,
            "bytes": sum(source.entry.nbytes for source in ckpt._parameters.sources),
            "copies": [(one.begin, one.end, one.amount) for one in unpack_events(copied.spans)],
        }
