"""Wrap `Model.train`, `Model.fit` and `Model.build` for `baftd run --auto-attach`."""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable
from functools import partial
from typing import Any

import mindspore as ms
from mindspore.communication import GlobalComm, get_group_size, get_rank

from baft_client.adapter.auto_attach.training import BY_ORDER_VARIABLE, Training, is_attached_by_script
from baft_mindspore._callback import BaftCallback, find_optimizers
from baft_mindspore._checkpointer import Checkpointer
from baft_mindspore._layout.group import any_rank, broadcast_bytes
from baft_mindspore._model_patch import PATCHED_METHODS
from baft_mindspore._rollback import refuse_in_process_recovery
from baft_mindspore._state.hyperparameters import format_options
from baft_mindspore._util.framework import disable_dataset_warmup
from baft_mindspore._versions import check_versions
from baftd.errors import UsageError

__all__ = ["build", "fit", "train"]

_ENTRY_POINT = "MindSpore Model.train()"


class _AutoCallback(BaftCallback):
    def __init__(self, model: Any, training: Training) -> None:
        keep = ("epochs",) if os.environ.get(BY_ORDER_VARIABLE) == "1" else ()
        super().__init__(training.job, model, extra=training.extra, keep=(*keep, *training.keep))
        self._training = training

    def _connect(self, params: Any) -> Checkpointer | None:
        connect = super()._connect

        def attach() -> None:
            self.ckpt = connect(params)

        self._training.set_up(_ENTRY_POINT, attach, self.finish)
        ckpt, self.ckpt = self.ckpt, None
        return ckpt

    def on_train_step_end(self, run_context: Any) -> None:
        self._training.on_step(is_last=self._is_final_step(run_context.original_args()))
        super().on_train_step_end(run_context)

    def nothing_left(self) -> None:
        self._log.warning("nothing_left", note="an earlier run completed this call, and its final state was restored")
        self.finish()


def train(model: Any, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Run one `train()` or `fit()` call as a job of its own."""
    call = inspect.signature(original).bind(*args, **kwargs)
    given = call.arguments.get("callbacks")
    callbacks = [] if given is None else list(given) if isinstance(given, list | tuple) else [given]
    is_scheduler = os.environ.get("MS_ROLE", "MS_WORKER") != "MS_WORKER"  # msrun runs the script there too
    if is_scheduler or any(isinstance(each, BaftCallback) for each in callbacks):
        return original(*args, **kwargs)
    if is_attached_by_script(_ENTRY_POINT, callbacks):
        return original(*args, **kwargs)
    _check_supported(model, callbacks)

    training = Training()
    rank, world = (int(get_rank()), int(get_group_size())) if GlobalComm.INITED else (0, 1)
    describe = partial(_describe, model, call.arguments)
    training.claim(describe, rank=rank, world=world, broadcast=broadcast_bytes, any_rank=any_rank)
    overrides = {name: vars(model)[name] for name in PATCHED_METHODS if name in vars(model)}
    call.arguments["callbacks"] = [*callbacks, _AutoCallback(model, training)]
    try:
        result = original(*call.args, **call.kwargs)
    finally:  # a script may call train() once per epoch, and the wrappers would pile up
        for name in PATCHED_METHODS:
            delattr(model, name)
        vars(model).update(overrides)
    training.finish()
    return result


fit = train


def build(model: Any, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Compile without sending data to the device, so that `train()` can still restore the data position."""
    disable_dataset_warmup(model)
    return original(*args, **kwargs)


def _check_supported(model: Any, callbacks: list[Any]) -> None:
    check_versions()
    refuse_in_process_recovery()
    for name in (*PATCHED_METHODS, "_optimizer", "_train_network"):
        if not hasattr(model, name):
            raise UsageError(f"MindSpore {ms.__version__} is not supported: it has no Model.{name}.")
    find_optimizers(model._optimizer, model._train_network)
    if any(type(each).__module__.startswith("mindformers.") for each in callbacks):
        hint = "Add `type: BaftCheckpoint` to the callbacks in its YAML file."
        raise UsageError("MindFormers needs its own integration.", hint=hint)


def _describe(model: Any, arguments: dict[str, Any]) -> dict[str, Any]:
    network, dataset = model._train_network, arguments["train_dataset"]
    optimizers = find_optimizers(model._optimizer, network)
    trainable = network.trainable_params()
    return {
        "model": [
            [type(cell).__qualname__ for _, cell in network.cells_and_names()],
            [tuple(each.shape) for each in trainable],
        ],
        "hyperparameters": {
            "optimizer": [
                (type(each).__qualname__, format_options(each), getattr(each, "weight_decay", None))
                for each in optimizers
            ],
            "seed": ms.get_seed(),
            "batch_size": dataset.get_batch_size() if isinstance(dataset, ms.dataset.Dataset) else None,
        },
        "limit": arguments["epoch"],
        "data": dataset,
        # Reading a lazy parameter would initialize it before it is sharded.
        "weights": [each.asnumpy() for each in trainable[:1] if not each.has_init],
    }
