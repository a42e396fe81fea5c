"""Report MindSpore's evaluations and saves as pauses, and its batches as progress."""

from __future__ import annotations

import mindspore as ms
from mindspore.dataset.engine.iterators import Iterator
from mindspore.train.callback import _checkpoint

from baft_client.process._pauses import pause_calls
from baft_client.process._work_between_steps import count_batches


def install_pauses() -> None:
    """Patch the class, because a callback may evaluate with a `Model` of its own."""
    pause_calls(ms.train.Model, "eval", "predict", "_eval_in_fit")
    # Not the callback's own methods: they run at every step, and may wait there for a device that hangs.
    for module in (ms, ms.train, ms.train.serialization, _checkpoint):
        pause_calls(module, "save_checkpoint", "_wait_async_save_ckpt")
    count_batches(Iterator)
