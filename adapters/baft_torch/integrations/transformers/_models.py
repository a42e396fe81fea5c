"""Save a trainer's other models, such as a reference model or a teacher, from the step in which they first change."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import compress
from typing import Any

import torch
from accelerate.utils import gather_object
from torch import nn
from torch.nn.parameter import is_lazy

from baft_torch import Checkpointer
from baft_torch._device.tensors import is_freed, unwrap_dtensor
from baft_torch.integrations.transformers._additions import Additions, named_callbacks

__all__ = ["OtherModels", "unwrap_engine"]

_SAMPLE_ELEMENTS = 256


@dataclass
class _Fingerprint:
    """The version counters of some tensors, and a sample of each: writes through `.data` do not count as versions."""

    versions: list[int]
    samples: list[torch.Tensor]

    def matches(self, other: _Fingerprint) -> bool:
        return (
            self.versions == other.versions
            and len(self.samples) == len(other.samples)
            and all(torch.equal(a, b.to(a.device)) for a, b in zip(self.samples, other.samples, strict=True))
        )


class OtherModels:
    """The modules that the trainer and its callbacks hold in addition to the trained model.

    A frozen model can be larger than the trained one, and the script loads it again anyway, so it is left out. One
    that the trainer restores from its own checkpoints is always saved, because a resume through baftd skips that load.
    """

    def __init__(self, trainer: Any, extra: Mapping[str, Any], additions: Additions) -> None:
        """Find the modules. `additions` has those that the trainer's checkpoint methods use."""
        self.change_early = False
        """True if a saved model changes before the optimizer update, which is what waits for a snapshot's copy."""
        self._trainer = trainer
        self._additions = additions.models
        roots = [
            trainer.model_wrapped,
            trainer.model,
            *(each for each in extra.values() if isinstance(each, nn.Module)),
        ]
        self._attached = {id(each): each for root in roots for each in (*root.modules(), *root.parameters())}
        self._attached.update((id(each), each) for group in trainer.optimizer.param_groups for each in group["params"])
        self.modules = {name: module for name, module in self._find().items() if self._tensors(module)}
        restored = {id(unwrap_engine(module)) for module in additions.restored_models}
        self._always_saved = {name for name, module in self.modules.items() if id(module) in restored}
        self._unchanged: dict[str, _Fingerprint] = {}
        self._before_update: dict[str, _Fingerprint] = {}

    def offer(self, checkpointer: Checkpointer) -> None:
        """Let `resume()` load the models that the checkpoint has. Call this on all ranks."""
        if self._any_rank([bool(self.modules)])[0]:  # a model that only some ranks have is not saved
            common = set.intersection(*gather_object([set(self.modules)]))
            self.modules = {name: self.modules[name] for name in sorted(common)}
        checkpointer._optional_modules = dict(self.modules)

    def begin(self, checkpointer: Checkpointer, *, change_early: bool) -> list[str]:
        """Start watching the models that are not known to change. `change_early` is the checkpoint's value.

        Return the names of the models that are always saved, but that `resume()` did not load.
        """
        self.change_early = change_early
        loaded = set(checkpointer._state.models.extra_modules)
        changing = loaded - self._always_saved
        self._unchanged = {
            name: self._fingerprint(module) for name, module in self.modules.items() if name not in changing
        }
        missing = [name for name in self.modules if name in self._always_saved and name not in loaded]
        for name in missing:
            checkpointer._add_module(name, self.modules[name])
        return missing

    def covers(self, module: nn.Module) -> bool:
        """Return True if all tensors of `module` are saved or watched."""
        watched = {id(tensor) for each in self.modules.values() for tensor in self._tensors(each)}
        return all(id(tensor) in watched for tensor in self._tensors(module))

    def before_update(self) -> None:
        """Record the unchanged models before the optimizer update."""
        self._before_update = {name: self._fingerprint(self.modules[name]) for name in self._unchanged}

    def end_step(self, checkpointer: Checkpointer) -> list[str]:
        """Add the models that have changed on any rank to this and all later snapshots, and return their names."""
        if not self.modules:
            return []
        for name, module in self._find().items():
            if self.modules.get(name, module) is not module:  # the attribute was assigned a new model
                self.modules[name] = module
                if name not in self._unchanged or name in self._always_saved:
                    checkpointer._add_module(name, module)
        if not self._unchanged:
            return []
        changed = [not first.matches(self._fingerprint(self.modules[name])) for name, first in self._unchanged.items()]
        early = any(not self._unchanged[name].matches(each) for name, each in self._before_update.items())
        *changed, early = self._any_rank([*changed, early])
        self.change_early |= early
        self._before_update = {}
        added = list(compress(self._unchanged, changed))
        for name in added:
            del self._unchanged[name]
            checkpointer._add_module(name, self.modules[name])
        return added

    def _any_rank(self, flags: list[bool]) -> list[bool]:
        if (accelerator := self._trainer.accelerator).num_processes == 1:
            return flags
        counts = accelerator.reduce(torch.tensor(flags, dtype=torch.int32, device=accelerator.device), "sum")
        return [bool(count) for count in counts.tolist()]

    def _find(self) -> dict[str, nn.Module]:
        """Return each module under the first name that it is found by."""
        found: dict[str, nn.Module] = {}
        for name, value in self._candidates():
            if isinstance(value, nn.Module):
                module = unwrap_engine(value)
                if id(module) not in self._attached and module not in found.values():
                    found.setdefault(f"trainer.{name.removeprefix('trainer.')}", module)
        return found

    def _candidates(self) -> Iterator[tuple[str, Any]]:
        for prefix, owner in (("trainer", self._trainer), *named_callbacks(self._trainer)):
            for name, value in getattr(owner, "__dict__", {}).items():
                yield f"{prefix}.{name}", value
                if type(value) in (list, tuple, dict) and len(value) <= 64:  # reward models, not a dataset
                    items = value.items() if isinstance(value, dict) else enumerate(value)
                    yield from ((f"{prefix}.{name}.{key}", item) for key, item in items)
        yield from self._additions.items()

    def _tensors(self, root: nn.Module) -> list[torch.Tensor]:
        """Return the parameters and persistent buffers that are not saved already."""
        tensors: list[torch.Tensor | None] = []
        for module in root.modules():
            if id(module) not in self._attached:
                if hasattr(type(module), "set_reshard_after_backward"):  # FSDP leaves the root gathered after a forward
                    module.reshard()  # type: ignore[operator]
                tensors += module._parameters.values()
                tensors += (
                    each for name, each in module._buffers.items() if name not in module._non_persistent_buffers_set
                )
        return [each for each in tensors if each is not None and not is_lazy(each) and id(each) not in self._attached]

    def _fingerprint(self, module: nn.Module) -> _Fingerprint:
        versions, samples = [], defaultdict(list)
        for tensor in self._tensors(module):
            local = getattr(tensor, "ds_tensor", None)  # ZeRO-3 keeps this rank's partition there
            if local is None:
                versions.append(0 if tensor.is_inference() else tensor._version)
                local = unwrap_dtensor(tensor)
            local = local.detach()
            if (
                type(local) is torch.Tensor
                and local.layout == torch.strided
                and not (local.is_meta or local.is_quantized)
            ):
                start = max(local.numel() - _SAMPLE_ELEMENTS, 0) // 2
                if local.numel() and not is_freed(local):
                    sample = local.reshape(-1)[start : start + _SAMPLE_ELEMENTS].contiguous()
                    samples[local.device].append(sample.view(torch.uint8))
        return _Fingerprint(versions, [torch.cat(each) for each in samples.values()])


def unwrap_engine(value: Any) -> Any:
    """Return the model inside a DeepSpeed engine, or else `value`."""
    return value.module if hasattr(type(value), "zero_optimization_stage") else value
