"""Find state that snapshots lack and that `ModelCheckpoint` writes to its files or `EarlyStopping` keeps."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from mindspore.train import EarlyStopping, ModelCheckpoint

from baft_client.adapter._unsaved.framework import NEW_JOB_NAME
from baft_client.adapter.overrides import describe_overrides, saved_names

__all__ = ["find_additions"]

_RESTORED_INFO = ("epoch_num", "step_num", "global_step", "global_batch_size", "loss_scale")
"""The entries of `append_info` that MindSpore and MindFormers fill in from state that is saved."""


def find_additions(callbacks: Sequence[Any], tensors: Collection[Any], extra: Mapping[str, Any]) -> Iterator[str]:
    """Yield a message for each addition. `tensors` are the tensors that snapshots hold."""
    saved = set(map(id, tensors))
    known = {*_RESTORED_INFO, *saved_names(extra)}
    for callback in callbacks:
        if isinstance(callback, EarlyStopping) and callback.restore_best_weights:
            yield (
                f"baftd does not save the best weights that {type(callback).__name__} keeps for restore_best_weights, "
                "so after a restart it can return only to weights that it has seen since. Write them to a file instead"
            )
        if not isinstance(callback, ModelCheckpoint):
            continue
        owner, config = type(callback).__name__, callback._config
        if problem := describe_overrides(callback, r"save|append_dict", ("mindspore", "mindformers")):
            yield f"{problem}. Pass such state in extra={NEW_JOB_NAME}"
        network = config.saved_network
        if network is not None and any(id(parameter) not in saved for parameter in network.get_parameters()):
            yield (
                f"the saved_network of {owner} ({type(network).__name__}) has parameters that baftd does not save. "
                "Pass it as extra={'name': network}"
            )
        info = config.append_dict or {}
        if names := [name for name in info if name not in known and id(info[name]) not in saved]:
            yield (
                f"baftd does not save {', '.join(names)} from the append_info of {owner}. Pass the values that change "
                "during training in extra= with the same keys" + NEW_JOB_NAME
            )
