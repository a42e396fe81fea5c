"""Check that the launch callback works with the installed MindSpore. `build.py` runs this in a subprocess.

The callback uses a private interface, so a library that compiles may still crash, deadlock or miss a write. The probe
runs on the CPU backend, which shares the kernel launcher with the accelerators, so it never occupies a device.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import nn, ops

from baft_mindspore._launch.build import PROBE_REFUSED
from baft_mindspore._launch.native import Report, Watcher, register

__all__ = ["main"]

_WIDTH = 16


class _Step(nn.Cell):  # type: ignore[misc]
    """Reads a weight through views and then, depending on `writer`, changes it."""

    def __init__(self, writer: str) -> None:
        super().__init__()
        self.weight = ms.Parameter(ms.Tensor(np.ones((_WIDTH, _WIDTH), np.float32)), name="weight")
        self.assigns = writer == "Assign"
        # Adam declares its writes differently from Assign.
        self.optimizer = nn.Adam([self.weight], 0.1) if writer == "Adam" else None

    def construct(self, x: Any) -> Any:
        y = ops.matmul(x, self.weight.reshape(_WIDTH // 2, -1).reshape(_WIDTH, -1).T)
        if self.assigns:
            ops.assign(self.weight, y)
        elif self.optimizer is not None:
            self.optimizer((y,))
        return y


def _compiled(step: _Step) -> Callable[[Any], Any]:
    def function(x: Any) -> Any:
        return step(x)

    return ms.jit(function)  # type: ignore[no-any-return]


def _check(library: Any, writer: str, *, jit: bool) -> Iterator[str]:
    """Yield the faults of one graph."""
    ms.set_context(mode=ms.PYNATIVE_MODE if jit else ms.GRAPH_MODE)
    step, x = _Step(writer), ms.Tensor(np.ones((_WIDTH, _WIDTH), np.float32))
    launch = _compiled(step) if jit else step
    launch(x).asnumpy()  # the first launch may move the weight
    weight = step.weight.asnumpy()
    before = weight.copy()
    reports: list[tuple[int, bool]] = []
    watcher = Watcher(library, lambda report, *streams: reports.append((report, np.array_equal(weight, before))))
    try:
        watcher.watch([(step.weight._data_ptr(), weight.nbytes)])
        kernels = watcher.arm(waits=True)
        output = launch(x)
        on_return = list(reports)
        output.asnumpy()
        kernels = watcher.arm(waits=False) - kernels
    finally:
        watcher.close()
    if not kernels:
        yield "MindSpore did not call it"
    elif any(report == Report.FAILURE for report, _ in reports):
        yield "it could not inspect a kernel"
    elif not writer:
        if reports:
            yield "it mistook a read for a write"
    elif np.array_equal(step.weight.asnumpy(), before):
        yield f"{writer} was not executed"
    elif reports != [(Report.WRITE, True)]:
        yield f"it was not called before {writer} wrote a weight"
    elif on_return != reports:
        yield "it ran after the launch had returned"


def main(library_path: str, package: str) -> None:
    """Probe the library. If it does not work, print the reason and exit with `PROBE_REFUSED`."""
    if (imported := Path(ms.__file__).parent.resolve()) != Path(package).resolve():
        sys.exit(f"expected MindSpore in {package}, but imported it from {imported}")
    library = register(Path(library_path))
    ms.runtime.dispatch_threads_num(2)
    ms.set_device("CPU")
    for jit in (False, True):
        for writer in ("", "Assign", "Adam"):
            for fault in _check(library, writer, jit=jit):
                sys.stdout.write(f"{fault} {'in a jit function' if jit else 'in GRAPH mode'}\n")
                sys.exit(PROBE_REFUSED)
