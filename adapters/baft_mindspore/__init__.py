"""MindSpore adapter for baftd: frequent, asynchronous checkpoints of the training state.

With `Model.train`, add a callback. A restarted script resumes automatically:

    from baft_mindspore import BaftCallback

    model.train(epochs, dataset, callbacks=[BaftCallback(job="pangu", model=model)])

With a custom training loop:

    with baft_mindspore.attach(network, optimizer, job="pangu") as ckpt:
        ckpt.resume()
        for x, y in ckpt.batches(dataset, epochs):
            loss, gradients = forward_backward(x, y)
            optimizer(gradients)
            ckpt.step()
"""

from __future__ import annotations

import sys
from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING

from baft_mindspore._launch.native import install_if_enabled as _install_launch_callback
from baftd.errors import UsageError
from baftd.scheduling.events import EventKind

if TYPE_CHECKING:
    from baft_mindspore._attach import attach
    from baft_mindspore._callback import BaftCallback
    from baft_mindspore._checkpointer import Checkpointer
    from baft_mindspore._jit import compile_step

__all__ = ["BaftCallback", "Checkpointer", "EventKind", "attach", "compile_step"]

_LAZY_EXPORTS = {
    "BaftCallback": "_callback",
    "Checkpointer": "_checkpointer",
    "attach": "_attach",
    "compile_step": "_jit",
}

# A parallel job compiles its network before it calls attach(), and only later graphs run the callback.
_install_launch_callback()


def __dir__() -> list[str]:
    return [*globals(), *_LAZY_EXPORTS]


def __getattr__(name: str) -> object:
    """Import on first use, so that incompatible package versions are reported before importing MindSpore fails."""
    module = _LAZY_EXPORTS.get(name)
    if module is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from baft_mindspore._versions import check_versions

    check_versions()
    return getattr(import_module(f"{__name__}.{module}"), name)


def _preload() -> None:
    """Load now what `attach()` needs, because a warm restart skips imports but not calls. Never import MindSpore."""
    import_module("baft_client._body_checkpointer")
    if "mindspore" in sys.modules:
        with suppress(UsageError):  # the first use raises it
            __getattr__("attach")


_preload()
