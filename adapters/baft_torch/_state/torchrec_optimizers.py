"""Take TorchRec's optimizer containers apart.

Their `load_state_dict()` cannot create state and omits the learning rates. The torch optimizers inside them are
attached directly instead, and the fused ones are saved with their tables.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from baft_torch._state.models import ModelTree
from baft_torch._util.classes import is_instance
from baftd.errors import UsageError

__all__ = ["KeyedOptimizers"]

_KEYED = "torchrec.optim.keyed"
_WARMUP = "torchrec.optim.warmup.WarmupOptimizer"
_WRAPPERS = (
    f"{_KEYED}.KeyedOptimizerWrapper", f"{_KEYED}.OptimizerWrapper",
    "torchrec.optim.clipping.GradientClippingOptimizer", _WARMUP,
)  # fmt: skip
"""Subclasses are not included, because they may have state of their own."""


class KeyedOptimizers:
    """The `optimizer` argument of `attach()`, divided into TorchRec's objects and all others."""

    def __init__(self, value: Any) -> None:
        """Raise UsageError for an unknown wrapper of a fused optimizer."""
        if isinstance(value, Mapping):
            value = list(value.values())
        self.containers: list[Any] = []
        self._fused: list[Any] = []
        self.others = [
            inner for each in (value if isinstance(value, Sequence) else [value]) for inner in self._open(each)
        ]

    def _open(self, optimizer: Any) -> Iterator[Any]:
        if is_instance(optimizer, "torchrec.optim.fused", "FusedOptimizer"):
            self._fused.append(optimizer)
        elif _class_of(optimizer) == f"{_KEYED}.CombinedOptimizer":
            self.containers.append(optimizer)
            for _, inner in optimizer.optimizers:
                yield from self._open(inner)
        elif _class_of(optimizer) in _WRAPPERS:
            self.containers.append(optimizer)
            yield from self._open(optimizer._optimizer)
        elif is_instance(optimizer, _KEYED, "KeyedOptimizer") and not _wraps_one_torch_optimizer(optimizer):
            raise UsageError(
                f"the state of {type(optimizer).__name__} cannot be saved: it is an unknown kind of KeyedOptimizer.",
                hint="Pass the optimizers that it wraps to attach(), and keep any state of its own in extra.",
            )
        else:
            yield optimizer

    def register(self, models: ModelTree) -> None:
        """Save the containers' state with `models`. Raise UsageError if those lack a fused optimizer's tables."""
        collections = {table.collection for table in models.tables.values()}
        known = {id(each) for each in models.table_optimizers()}
        known |= {id(each) for module in collections for _, each in module.fused_optimizer.optimizers}
        for each in self._fused:
            if id(each) not in known and any(param.size()[0] for param in each.params.values()):
                raise UsageError(
                    f"a fused optimizer updates {', '.join(each.params) or 'a table'}, which is not a sharded table of "
                    "the attached model.",
                    hint="Wrap the model in DistributedModelParallel, and pass that to attach().",
                )
        warmups = [each for each in self.containers if _class_of(each) == _WARMUP]
        for index, each in enumerate(warmups):
            models.add_extra_state(f"optim.warmup.{index}", _WarmupState(each))


class _WarmupState:
    """The position of a `WarmupOptimizer`, which it files under a parameter that is in no group."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer

    def get_extra_state(self) -> list[int]:
        return list(self._optimizer._get_warmup_state())

    def set_extra_state(self, state: list[int]) -> None:
        self._optimizer.state[self._optimizer._warmup_param] = {"warmup": torch.tensor(state)}


def _wraps_one_torch_optimizer(optimizer: Any) -> bool:
    while is_instance(optimizer, _KEYED, "OptimizerWrapper"):
        optimizer = optimizer._optimizer
    return is_instance(optimizer, _KEYED, "KeyedOptimizerWrapper")


def _class_of(value: object) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}"
