"""Run the staging barrier before the backward pass in jobs that update weights during it.

Some such updates are declared: FBGEMM's fused kernels, `_apply_optimizer_in_backward` and DDP's optimizer hook. Others,
such as LOMO's, are arbitrary code in gradient hooks. They are found by watching the passes of a run's first step, when
no snapshot is in progress. A job that has neither kind runs without any wrapper from then on.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import nn
from torch._guards import active_fake_mode

from baft_client.adapter._private_names import DDP_OPTIMIZER_HOOK, OPTIMIZERS_IN_BACKWARD
from baft_client.adapter.release_checks import check_features
from baft_torch._observe.tail import BackwardEndHook
from baft_torch._state.aux_state import walk_values
from baft_torch._state.models import ModelTree
from baft_torch._state.torchrec_tables import is_fused_kernel, is_model_parallel
from baft_torch._state.training_state import TrainingState
from baft_torch._state.watch import PLAIN_READS, TensorWatch
from baft_torch._state.weight_samples import WeightSamples
from baft_torch._util.classes import is_instance
from baft_torch._util.patching import MethodHooks, patch_attribute
from baftd.errors import UsageError

__all__ = ["BackwardUpdates", "find_unsavable_optimizer", "in_backward_optimizers"]

MAX_WATCHED_STEPS = 64
"""Number of steps after which watching ends although no optimizer has run."""

_DDP_HOOKS = "torch.distributed.algorithms.ddp_comm_hooks.optimizer_overlap_hooks"

_listeners: list[BackwardUpdates] = []
_patch = ExitStack()


class BackwardUpdates:
    """Finds out whether backward passes change the weights, and calls `fence` before each one if they do."""

    def __init__(self, state: TrainingState, fence: Callable[[], None]) -> None:
        self.found = False
        """True if the job updates weights during its backward passes."""
        self.has_run = False
        """True if such a pass has begun since the last step boundary."""
        self._state, self._fence = state, fence
        self._steps_left, self._has_probed = 0, False
        self._probe: _Probe | None = None
        self._syncs = MethodHooks()

    def watch(self) -> None:
        """Watch the passes until a step has had both a watched pass and an update."""
        self.found = self.found or _is_declared(self._state.models)
        self._steps_left, self._has_probed = MAX_WATCHED_STEPS, False
        if not _listeners:
            _patch.callback(_wrap_engine())
        if self not in _listeners:
            _listeners.append(self)
            for module in (each for model in self._state.models.given for each in model.modules()):
                if is_model_parallel(module) and hasattr(module, "sync"):
                    self._syncs.wrap(module, "sync", self._sync)

    def _sync(self, sync: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Treat `DMPCollection.sync()`, which overwrites the tables, like a pass."""
        self._fence()
        self.has_run = True
        sync(*args, **kwargs)

    def end_step(self, *, updated: bool) -> None:
        """Handle a step boundary. `updated` tells whether an attached optimizer ran in the step."""
        if self._steps_left:
            self._steps_left = 0 if updated and self._has_probed else self._steps_left - 1
            self.found = self.found or _is_declared(self._state.models)
            if not (self.found or self._steps_left):
                self.remove()
        self.has_run = False

    def remove(self) -> None:
        """Stop observing passes."""
        self._syncs.close()
        if self in _listeners:
            _listeners.remove(self)
        if not _listeners:
            _patch.close()

    def begin_pass(self, cleanup: ExitStack, *, accumulates: bool) -> None:
        """Handle the start of a pass. `cleanup` is closed at its end. `accumulates` is False for `grad()`."""
        if self.found:
            self._fence()
            self.has_run = True
        elif accumulates and self._probe is None:  # a nested pass is part of the outer one
            self._probe = _Probe(self._state)
            cleanup.callback(self._end_probe, self._probe)

    def _end_probe(self, probe: _Probe) -> None:
        self._probe, self._has_probed = None, True
        self.found = self.has_run = probe.finish()
        if self.found:  # the updates may be declared in a way that this release of torch hides
            check_features(OPTIMIZERS_IN_BACKWARD)


class _Probe:
    """Looks for signs of an update in one backward pass.

    Comparing values is not enough: the learning rate may start at zero, and samples miss a few changed rows.
    """

    def __init__(self, state: TrainingState) -> None:
        optimized = {id(param) for tree in state.optimizers for _, param in tree.params}
        with PLAIN_READS():
            params = [each.tensor for each in state.models.parameters()]
            params = [each for each in params if each.requires_grad and each.is_leaf]
            hooked = {id(each) for each in params if _has_script_hook(each)}
            items = [item for item in state.items if item.live.requires_grad and item.entry.kind == "stable"]
            # Reading a sample from a device would make the host wait, which a graph capture does not allow.
            sampled = [item.local for item in items if item.local.is_cpu]
            self._samples = WeightSamples([each for each in sampled if each.is_floating_point()])
            self._received: list[torch.Tensor] = []
            register: Any = torch.Tensor.register_post_accumulate_grad_hook
            self._handles = [register(each, self._on_gradient) for each in params]
        self._left_to_hooks = hooked - optimized
        self._watch = TensorWatch([item.local for item in items])
        self._versions = self._read_versions()

    def _read_versions(self) -> bytes:
        return self._watch.read(len(self._watch.tensors))[2]

    def _on_gradient(self, param: torch.Tensor) -> None:
        if not torch.compiler.is_compiling():
            self._received.append(param)

    def finish(self) -> bool:
        """Return True if the pass has changed a weight, or has left no gradient of one for an optimizer to apply."""
        for handle in self._handles:
            handle.remove()
        if any(each.grad is None or id(each) in self._left_to_hooks for each in self._received):
            return True
        return self._read_versions() != self._versions or self._samples.differ(0, None)


def _has_script_hook(param: Any) -> bool:
    hooks = [*(param._backward_hooks or {}).values(), *(param._post_accumulate_grad_hooks or {}).values()]
    return any(not isinstance(getattr(each, "__self__", None), BackwardEndHook | _Probe) for each in hooks)


def _wrap_engine() -> Callable[[], None]:
    """Wrap the function in which `backward()` and `grad()` end, and return a function that undoes this."""
    original = vars(torch.autograd)["_engine_run_backward"]

    def begin(cleanup: ExitStack, accumulates: bool) -> None:
        if active_fake_mode() is not None:  # torch.compile is tracing the pass
            return
        for each in tuple(_listeners):
            each.begin_pass(cleanup, accumulates=accumulates)

    disable: Any = torch.compiler.disable
    begin_eagerly, close_eagerly = disable(begin), disable(ExitStack.close)

    def run_backward(*args: Any, **kwargs: Any) -> Any:
        cleanup = ExitStack()
        try:
            begin_eagerly(cleanup, kwargs.get("accumulate_grad", False))
            return original(*args, **kwargs)
        finally:
            close_eagerly(cleanup)

    return patch_attribute(torch.autograd, "_engine_run_backward", disable(run_backward, recursive=False))


# ---------------------------------------------------------------- declared updates


def in_backward_optimizers(models: ModelTree) -> list[Any]:
    """Return the torch optimizers that `_apply_optimizer_in_backward` has given to the parameters."""
    found = [each for named in models.parameters() for each in getattr(named.tensor, "_in_backward_optimizers", ())]
    return [each for each in dict.fromkeys(found) if not is_instance(each, "torchrec.optim.fused", "FusedOptimizer")]


def find_unsavable_optimizer(models: Sequence[nn.Module]) -> UsageError | None:
    """Return an error if an optimizer inside a DDP communication hook has created state."""
    for each in _ddp_optimizers(models):
        if any(isinstance(value, torch.Tensor) for _, value in walk_values(list(each.state.values()))):
            return UsageError(
                f"no checkpoint of this job can be saved: DistributedDataParallel runs {type(each).__name__} in a "
                "communication hook, and that optimizer has no way to load its state.",
                hint="Replace _register_fused_optim() with an ordinary optimizer, or with "
                "torch.distributed.optim._apply_optimizer_in_backward().",
            )
    return None


def _ddp_optimizers(models: Sequence[nn.Module]) -> Iterator[Any]:
    for module in (each for model in models for each in model.modules()):
        for hook, _ in vars(module).get("_comm_hooks", ()):
            if getattr(hook, "__module__", None) == _DDP_HOOKS:
                check_features(DDP_OPTIMIZER_HOOK)
                values = [cell.cell_contents for cell in hook.__closure__]
                yield from (v.functional_optimizer for v in values if is_instance(v, _DDP_HOOKS, "_OptimizerHookState"))


def _is_declared(models: ModelTree) -> bool:
    return (
        any(table.is_fused for table in models.tables.values())
        or any(is_fused_kernel(each) for root in models.roots.values() for each in root.modules())
        or bool(in_backward_optimizers(models) or list(_ddp_optimizers(models.given)))
    )
