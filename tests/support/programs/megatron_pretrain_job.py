"""Run `pretrain_gpt.py` if a checkout of Megatron-LM is on the path, or else a stand-in, and report each iteration."""

from __future__ import annotations

import gc
import multiprocessing
import signal
import sys
from functools import partial
from importlib.util import find_spec
from types import ModuleType
from typing import Any

from scripts.harness import megatron_lm

# isort: split
import torch
import torch._dynamo  # The first optimizer imports it, which is slow. This way the zygote does so once.

from baft_torch._checkpointer import _RESUMED
from baft_torch.integrations.megatron import enable
from baftd.bootstrap import _baftd_hooks
from baftd.supervision.rank_file import Phase
from tests.support.framework_jobs import digest, kill_self, options, report
from tests.support.programs import megatron_loop

if find_spec("pretrain_gpt"):
    training, pretrain_gpt = megatron_lm.import_training(), megatron_lm.pretrain_gpt
else:
    training, pretrain_gpt = megatron_loop, megatron_loop.pretrain_gpt
    training.__name__ = "megatron.training.training"
    sys.modules[training.__name__] = training


def _use_as_mindspeed_loop() -> None:
    """Leave Megatron's module only the set-up, which MindSpeed-LLM's loop looks up when it calls it."""
    megatron: Any = ModuleType(training.__name__)
    megatron.setup_model_and_optimizer = training.setup_model_and_optimizer
    training.setup_model_and_optimizer = lambda: megatron.setup_model_and_optimizer()
    sys.modules.update({megatron.__name__: megatron, "mindspeed_llm.training.training": training})


def _end_children() -> None:
    """End the data workers and the helper of Megatron's checkpoint writer, as a launcher would."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # torch's handler would raise
    for child in multiprocessing.active_children():
        child.kill()
        child.join(10)


def main() -> None:
    given, argv = options(), sys.argv
    seen: dict[str, Any] = {"iterations": {}, "operations": {}, "paused": []}

    def train_step(original: Any, forward: Any, data: Any, model: Any, *more: Any, **kwargs: Any) -> Any:
        args = training.get_args()
        if args.curr_iteration == given.get("kill"):
            for ckpt in _RESUMED:
                ckpt.save(durable=False)
            _end_children()
            torch.distributed.barrier()
            kill_self()
        result = original(forward, data, model, *more, **kwargs)
        tensors = {f"{i}.{name}": each for i, chunk in enumerate(model) for name, each in chunk.named_parameters()}
        state = [digest(tensors), *(getattr(args, name) for name in megatron_loop.COUNTERS)]
        seen["iterations"][args.curr_iteration] = state
        return result

    def record_pause(original: Any, *args: Any, **kwargs: Any) -> Any:
        seen["paused"] += [ckpt._session.run_reporter._reported_phase() is Phase.WAITING for ckpt in _RESUMED]
        if original.__name__ == "save_checkpoint":
            seen["operations"][args[0]] = args[4]
        return original(*args, **kwargs)

    for name, hook in (("train_step", train_step), ("evaluate", record_pause), ("save_checkpoint", record_pause)):
        setattr(training, name, partial(hook, getattr(training, name)))
    if given.get("mindspeed"):
        _use_as_mindspeed_loop()
    if "remove" in given:
        delattr(training, given["remove"])
    _baftd_hooks.install()
    if "job" in given:
        enable(job=given["job"], audit=1)
    try:
        pretrain_gpt(given["arguments"].split())
    finally:
        _end_children()
        sys.argv = argv
        report(**seen)


gc.freeze()
