"""Find the optimizers inside wrappers and containers such as Accelerate's optimizer or Lookahead."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from baftd.errors import UsageError

__all__ = [
    "OptimizerSet",
    "inner_optimizers",
    "is_zero",
    "merges_states",
    "refuse_framework_wrappers",
    "unwrap_optimizers",
]

_MEGATRON = ("Megatron-Core", "baft_torch.integrations.megatron.attach(model_chunks, optimizer, job=...)")
_DEEPSPEED = ("DeepSpeed", "baft_torch.integrations.deepspeed.attach(engine, job=...)")
_INTEGRATIONS = {
    ("megatron", "MegatronOptimizer"): _MEGATRON,
    ("deepspeed", "DeepSpeedOptimizer"): _DEEPSPEED,
    ("deepspeed", "DeepSpeedEngine"): _DEEPSPEED,
}
"""The framework and the call to use instead of `attach()`, by top-level package and name of a base class."""


@dataclass
class OptimizerSet:
    """The result of unwrapping the `optimizer` argument of `attach()`."""

    optimizers: list[Any] = field(default_factory=list)
    """Objects that own a `state` and `param_groups`. One per argument comes first, which keeps tensor names stable."""
    wrappers: list[Any] = field(default_factory=list)
    """Objects that contain optimizers, outermost first. A wrapper with its own `state` is in both lists."""
    given: list[Any] = field(default_factory=list)
    """The objects passed to `attach()`."""
    in_backward: list[Any] = field(default_factory=list)
    """Those of `optimizers` that were found on the parameters. Their updates count as one per step."""
    containers: list[Any] = field(default_factory=list)
    """TorchRec's containers, whose contents are in `given`."""


def unwrap_optimizers(value: Any) -> OptimizerSet:
    """Unwrap one optimizer, or a list or dict of them.

    Raises:
        UsageError: an object is repeated, or its updates and state cannot be observed.
    """
    if isinstance(value, Mapping):
        value = list(value.values())
    found = OptimizerSet(given=list(value) if isinstance(value, Sequence) else [value])
    if len({id(each) for each in found.given}) != len(found.given):
        raise UsageError("the same optimizer was passed to attach() twice.")
    nested = []
    for given in found.given:
        owners = list(_visit(given, found.wrappers, set()))
        if not owners:
            raise UsageError(
                f"optimizer is a {type(given).__module__}.{type(given).__name__}, which is neither an initialized "
                "torch.optim.Optimizer nor a wrapper of one, so it fires no hook and its state cannot be found.",
                hint="Pass the optimizer that updates the parameters. A custom optimizer must derive from "
                "torch.optim.Optimizer, call its __init__(), and keep its state in self.state.",
            )
        found.optimizers.append(owners[0])
        nested += owners[1:]
    for optimizer in nested:
        if optimizer not in found.optimizers:
            found.optimizers.append(optimizer)
    return found


def refuse_framework_wrappers(value: Any) -> None:
    """Raise UsageError if `value` is or contains an optimizer wrapper that needs its framework's integration.

    These wrappers keep master weights, loss scales and counters where `unwrap_optimizers` does not look. Subclasses of
    `torch.optim.Optimizer` are accepted whatever they contain, as in release 0.1.0.
    """
    if isinstance(value, Mapping):
        value = list(value.values())
    pending, seen = list(value) if isinstance(value, Sequence) else [value], set()
    while pending:
        each = pending.pop()
        if isinstance(each, Optimizer) or id(each) in seen:
            continue
        seen.add(id(each))
        for base in type(each).__mro__:
            if integration := _INTEGRATIONS.get((base.__module__.partition(".")[0], base.__name__)):
                framework, call = integration
                raise UsageError(
                    f"baft_torch.attach() cannot save the complete state of {framework}'s {type(each).__name__}.",
                    hint=f"Use {call}.",
                )
        pending += inner_optimizers(each)


def is_zero(optimizer: Any) -> bool:
    """Return True for a ZeroRedundancyOptimizer, without importing torch.distributed.optim."""
    return any(kind.__name__ == "ZeroRedundancyOptimizer" for kind in type(optimizer).__mro__)


def merges_states(container: Any) -> bool:
    """Return True if `state` is a property that builds a new mapping from the inner optimizers' states."""
    return getattr(container, "state", None) is not getattr(container, "state", None)


def inner_optimizers(wrapper: Any) -> Iterator[Any]:
    """Yield the optimizer-like attributes of `wrapper`, including those in lists and dicts."""
    for value in getattr(wrapper, "__dict__", {}).values():
        items = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else [value]
        yield from (item for item in items if hasattr(type(item), "step") and hasattr(type(item), "zero_grad"))


def _visit(value: Any, wrappers: list[Any], seen: set[int]) -> Iterator[Any]:
    """Yield the state owners at and below `value`, and add its wrappers to `wrappers`."""
    if id(value) in seen or isinstance(value, LRScheduler) or not callable(getattr(value, "step", None)):
        return
    seen.add(id(value))
    position = len(wrappers)
    children = () if is_zero(value) else inner_optimizers(value)  # OptimizerTree handles ZeRO's sharded state
    inner = [owner for child in children for owner in _visit(child, wrappers, seen)]
    if inner and value not in wrappers:
        wrappers.insert(position, value)
    if _owns_state(value, inner):
        yield value
    yield from inner


def _owns_state(value: Any, inner: Sequence[Any]) -> bool:
    if not isinstance(value, Optimizer) or not hasattr(value, "param_groups") or not hasattr(value, "state"):
        return False
    if not inner:
        # The inherited load_state_dict() fails unless Optimizer.__init__() has run.
        inherited = type(value).load_state_dict is Optimizer.load_state_dict
        return not inherited or hasattr(value, "_optimizer_load_state_dict_pre_hooks")
    state, groups = value.state, list(map(id, value.param_groups))
    if merges_states(value):
        return False
    return not any(state is each.state and groups == list(map(id, each.param_groups)) for each in inner)
