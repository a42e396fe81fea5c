"""Find the training state that an `Accelerator` manages.

Accelerate has no public accessor for prepared or registered objects. Only this module reads its private lists.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack
from typing import Any

import accelerate
from accelerate import Accelerator, DistributedType
from accelerate.local_sgd import LocalSGD
from accelerate.scheduler import AcceleratedScheduler
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from baft_client.adapter._unsaved.framework import NEW_JOB_NAME
from baft_client.adapter.overrides import callable_name, describe_overrides, is_own
from baft_client.adapter.release_checks import report_if_untested
from baft_torch._data.loader import (
    components,
    drop_initial_iterator,
    has_initial_iterator,
    has_state,
)
from baft_torch._data.other_loaders import restart_workers
from baft_torch._util.patching import patch_attribute
from baftd.errors import UsageError
from baftd.releases import check_not_too_old, unsupported_release

__all__ = ["Prepared"]

_HOOKS = ("_save_model_state_pre_hook", "_load_model_state_pre_hook")
_REQUIRED = ("_models", "_optimizers", "_schedulers", "_dataloaders", "_custom_objects", *_HOOKS, "step", "scaler")


class Counters:
    """The loop's counters as of the last completed accumulation."""

    def __init__(self, accelerator: Any) -> None:
        self._accelerator = accelerator
        self._step = 0
        self.calls = 0
        """Number of `ckpt.step()` calls since the job began."""
        self._local_steps = self._recorded_local_steps = 0
        """Number of steps in the current `LocalSGD` block."""

    def follow_local_sgd(self, fence: Callable[[], None]) -> ExitStack:
        """Make a `LocalSGD` block continue its period after a resume, until the result is closed."""
        step, leave, patches = LocalSGD.step, LocalSGD.__exit__, ExitStack()

        def counted_step(block: Any) -> None:
            block.num_steps = block.num_steps or self._local_steps
            step(block)
            self._local_steps = block.num_steps

        def reset_and_leave(block: Any, *error: Any) -> Any:
            fence()  # leaving the block averages the weights
            self._local_steps = 0
            return leave(block, *error)

        patches.callback(patch_attribute(LocalSGD, "step", counted_step))
        patches.callback(patch_attribute(LocalSGD, "__exit__", reset_and_leave))
        return patches

    def record(self, calls: int) -> None:
        """Read the counters at the end of an accumulation."""
        self._step, self.calls, self._recorded_local_steps = self._accelerator.step, calls, self._local_steps

    def state_dict(self) -> dict[str, int]:
        """Return the counters as plain data."""
        state = {"step": self._step, "calls": self.calls, "accumulation": self._accelerator.gradient_accumulation_steps}
        return state | ({"local_sgd": self._recorded_local_steps} if self._local_steps else {})

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        """Restore the counters."""
        step, accumulation = state["step"], self._accelerator.gradient_accumulation_steps
        if state.get("accumulation") != accumulation:
            step -= step % accumulation  # an accumulation ends when the step is a multiple of its length
        self._accelerator.step = self._step = step
        self.calls = state["calls"]
        self._local_steps = self._recorded_local_steps = state.get("local_sgd", 0)


class LoaderStates:
    """The state of the prepared loaders, other than the position that `ckpt.batches()` saves.

    A seedable sampler takes its seed from the process. A stateful loader's first pass reuses an iterator and persistent
    workers start only once, so whether a pass over a validation loader draws a random number depends on earlier passes.
    """

    def __init__(self, loaders: list[Any]) -> None:
        self._loaders = loaders
        self._pending: dict[int, Mapping[str, Any]] = {}
        self.training: set[int] = set()
        """IDs of the loaders that were passed to `ckpt.batches()`, which restores their iterators itself."""

    def state_dict(self) -> dict[str, Any]:
        """Return each loader's state, in the order of preparation."""
        return {"loaders": [self._state(loader) for loader in self._loaders]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the loaders that are already prepared, and keep the state of the others for `restore_pending()`."""
        self._pending = dict(enumerate(state["loaders"]))
        self.restore_pending()

    def restore_pending(self) -> None:
        """Restore the loaders that were prepared since the last call."""
        for index, loader in enumerate(self._loaders):
            if (saved := self._pending.pop(index, None)) is None:
                continue
            for sampler, seed in zip(_seedable_samplers(loader), saved["seeds"], strict=False):
                sampler.initial_seed = seed
            if saved["iterated"]:
                drop_initial_iterator(loader)
                restart_workers(loader)

    def unsaved(self, saved: Iterable[Any]) -> Iterator[str]:
        """Yield a message for each sampler or dataset whose state only `save_state()` would save.

        `saved` has the objects that are saved in another way.
        """
        stateful = [loader for loader in self._loaders if has_state(loader)]
        training = [part for loader in stateful if id(loader) in self.training for part in components(loader).values()]
        known = set(map(id, [*saved, *stateful, *training]))
        for loader in stateful:
            for part in components(loader).values():
                if id(part) not in known and has_state(part) and not type(part).__module__.startswith("torchdata."):
                    yield (
                        f"the state of {type(part).__name__} is not saved, because its loader is not passed to "
                        "ckpt.batches(). If a pass depends on earlier ones, pass it to register_for_checkpointing()"
                        + NEW_JOB_NAME
                    )

    def _state(self, loader: Any) -> dict[str, Any]:
        if has_state(loader):  # it has no iterator at all between a resume and its next pass
            iterated = not has_initial_iterator(loader)
        else:
            iterated = getattr(loader, "_iterator", None) is not None
        seeds = [sampler.initial_seed for sampler in _seedable_samplers(loader)]
        return {"iterated": iterated and id(loader) not in self.training, "seeds": seeds}


class Prepared:
    """The models, optimizers and other objects of an accelerator, sorted into the arguments of a checkpointer."""

    def __init__(self, accelerator: Any, extra: Mapping[str, Any]) -> None:
        """Collect the objects. Raise UsageError if the accelerator's state cannot be saved completely."""
        _check_supported(accelerator)
        self.accelerator = accelerator
        self.uses_deepspeed = accelerator.distributed_type == DistributedType.DEEPSPEED
        self.counters = Counters(accelerator)
        self.loaders = LoaderStates(accelerator._dataloaders)
        self._sizes = self._current_sizes()
        models, optimizers = _unique(accelerator._models), _unique(accelerator._optimizers)
        # A DeepSpeed engine saves the scheduler that it owns.
        owned = {id(getattr(model, "lr_scheduler", None)) for model in models if self.uses_deepspeed}
        schedulers = _unique(accelerator._schedulers)
        self.schedulers = [each for each in schedulers if id(getattr(each, "scheduler", each)) not in owned]
        wrappers = _ddp_wrappers(models) if accelerator.use_distributed and not self.uses_deepspeed else {}
        self.models = [wrappers.get(id(model), model) for model in models]
        self.optimizers = optimizers
        objects: dict[str, Any] = {"accelerate.counters": self.counters, "accelerate.loaders": self.loaders}
        objects |= {f"accelerate.scheduler{index}": each for index, each in enumerate(self.schedulers)}
        # The checkpointer saves a prepared optimizer's GradScaler with the optimizer.
        saved = [*models, *self.models, *optimizers, *accelerator._schedulers, *accelerator._dataloaders]
        saved += [each.optimizer for each in optimizers] + [each.scaler for each in optimizers]
        saved += [each.scheduler for each in accelerator._schedulers if isinstance(each, AcceleratedScheduler)]
        known = set(map(id, saved))
        for index, each in enumerate(_unique(accelerator._custom_objects)):
            if id(each) in known or id(getattr(each, "_orig_mod", each)) in known:
                continue
            if isinstance(each, nn.Module) and not self.uses_deepspeed:
                self.models.append(each)
            elif isinstance(each, Optimizer):
                self.optimizers.append(each)
            else:
                objects[f"accelerate.registered{index}"] = each
        if self.uses_deepspeed:
            objects |= self._split_off_untrained_models()
        if reserved := sorted(objects.keys() & extra.keys()):
            raise UsageError(f"the name {reserved[0]!r} in extra is reserved.", hint="Choose another name.")
        self.extra = {**extra, **objects}

    def _split_off_untrained_models(self) -> dict[str, Any]:
        """Keep only the DeepSpeed engine that trains in `models`, and return the other models by name."""
        if len(self.optimizers) > 1:
            raise UsageError(
                "with DeepSpeed, only one optimizer can be saved, but the accelerator has more.",
                hint="Use accelerator.save_state() for this job.",
            )
        models, optimizer = self.models, self.optimizers[0].optimizer
        engine = next((each for each in models if getattr(each, "optimizer", None) is optimizer), models[0])
        self.models = [engine]
        return {f"accelerate.model{index}": each for index, each in enumerate(models) if each is not engine}

    def added(self) -> list[str]:
        """Return the kinds of objects that were prepared or registered after this object was created."""
        return [kind for kind, size in self._current_sizes().items() if size > self._sizes[kind]]

    def additions(self) -> Iterator[str]:
        """Yield a message for each kind of code that extends `save_state()` or `load_state()`."""
        advice = "Pass such state to register_for_checkpointing() or in extra=" + NEW_JOB_NAME
        if problem := describe_overrides(self.accelerator, r"^(save|load)_state$", ("accelerate",)):
            yield f"{problem}. {advice}"
        hooks = [hook for name in _HOOKS for hook in getattr(self.accelerator, name).values()]
        if names := [callable_name(hook) for hook in hooks if not is_own(hook)]:
            yield (
                f"baftd does not call the save_state() and load_state() hooks {', '.join(names)}, so any state that "
                f"they keep besides the prepared and registered objects is not saved. {advice}"
            )

    def active_loaders(self) -> list[Any]:
        """Return the prepared loaders that are in the middle of a pass."""
        return [each for each in self.accelerator.gradient_state.dataloader_references if each is not None]

    def progress(self) -> int:
        """Return the highest step count in the optimizers and schedulers, or 0 if none has one."""
        counts = [getattr(getattr(each, "scheduler", each), "last_epoch", 0) for each in self.schedulers]
        for optimizer in self.optimizers:
            state = next(iter(optimizer.state.values()), None)
            counts.append(state.get("step", 0) if isinstance(state, dict) else 0)
        return max(map(int, counts), default=0)

    def _current_sizes(self) -> dict[str, int]:
        accelerator = self.accelerator
        return {
            "a model was prepared": len(accelerator._models),
            "an optimizer was prepared": len(accelerator._optimizers),
            "a scheduler was prepared": len(accelerator._schedulers),
            "an object was registered for checkpointing": len(accelerator._custom_objects),
        }


def _check_supported(accelerator: Any) -> None:
    if not isinstance(accelerator, Accelerator):
        raise UsageError(f"invalid accelerator: expected an Accelerator, got {type(accelerator).__name__}.")
    check_not_too_old("accelerate", accelerate.__version__)
    if missing := [name for name in _REQUIRED if not hasattr(accelerator, name)]:
        raise unsupported_release("accelerate", f"Accelerator has no {', '.join(missing)}")
    report_if_untested("accelerate")
    if problem := _unsupported_feature(accelerator):
        raise UsageError(f"{problem}.", hint="Turn the feature off, or use accelerator.save_state() for this job.")
    for kind, found in (("model", accelerator._models), ("optimizer", accelerator._optimizers)):
        if not found:
            raise UsageError(
                f"the accelerator has no prepared {kind}.", hint="Call attach() after accelerator.prepare()."
            )


def _unsupported_feature(accelerator: Any) -> str:
    kind = accelerator.distributed_type
    if kind == DistributedType.FSDP and not getattr(accelerator, "is_fsdp2", False):
        return "FSDP1 is not supported: it frees and replaces its flat parameters. Set fsdp_version to 2"
    if kind == DistributedType.MEGATRON_LM:
        return "the Megatron-LM plugin is not supported: it keeps its state outside the prepared objects"
    if kind == DistributedType.XLA:
        return "XLA is not supported: its tensors have no addressable memory"
    if getattr(accelerator, "has_lomo_optimizer", False):
        return "LOMO is not supported: it updates the weights during the backward pass"
    return ""


def _unique(objects: Iterable[Any]) -> list[Any]:
    return list({id(each): each for each in objects}.values())


def _ddp_wrappers(models: Iterable[nn.Module]) -> dict[int, DistributedDataParallel]:
    """Return the DDP wrappers of `models` by model ID. Scans the heap, because Accelerate keeps only the inner models.

    The wrapper shows that the ranks hold replicas, which avoids redundant copies and allows resharding.
    """
    ids = set(map(id, models))
    found = (each for each in gc.get_objects() if issubclass(type(each), DistributedDataParallel))
    return {id(each.module): each for each in found if id(getattr(each, "module", None)) in ids}


def _seedable_samplers(loader: Any) -> list[Any]:
    kind = accelerate.data_loader.SeedableRandomSampler  # not imported, so that older versions reach the version check
    return [part for part in components(loader).values() if isinstance(part, kind)]
