"""Report the hyperparameters that a checkpoint overrides, and apply `resume(keep=...)`.

Every checkpoint records the values that the script configured before training. Comparing those, instead of the
current values, separates an edited script from a learning rate that a schedule has advanced.
"""

from __future__ import annotations

import inspect
import warnings
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.optim import lr_scheduler

from baftd.checkpoint.serialization.state_tree import decode, encode
from baftd.errors import UsageError

__all__ = ["Hyperparameters"]

_LR_OPTIONS = ("initial_lr", "max_lr", "min_lr")
"""Options that schedulers add to a parameter group. Keeping "lr" keeps them too."""
_LR_LISTS = ("base_lrs", "max_lrs", "base_values")
"""Scheduler attributes with one configured learning rate per parameter group."""
_STATELESS = (
    lr_scheduler.LambdaLR, lr_scheduler.CyclicLR, lr_scheduler.OneCycleLR, lr_scheduler.CosineAnnealingWarmRestarts,
)  # fmt: skip
"""Schedulers whose `get_lr()` does not depend on the previous learning rate."""


@dataclass
class _Setting:
    path: str
    key: str
    holder: dict[str, Any]
    is_option: bool = False
    """True if `holder` is a parameter group."""

    @property
    def value(self) -> Any:
        """Return the value as plain data. For a scheduled learning rate, return its base value."""
        key = "initial_lr" if self.key == "lr" and "initial_lr" in self.holder else self.key
        return _plain(self.holder[key])


class Hyperparameters:
    """Optimizer options, scheduler arguments and scalars in `extra` dicts. Create it before loading a checkpoint."""

    def __init__(
        self, optimizers: Sequence[Any], schedulers: Mapping[str, Any], extra: Mapping[str, Any], keep: Iterable[str]
    ) -> None:
        """Record the script's values. Raises UsageError if `keep` has an unknown name."""
        self._optimizers = optimizers
        self._schedulers = schedulers
        self._dicts = {f"extra.{name}": value for name, value in extra.items() if isinstance(value, dict)}
        settings = list(self._settings())
        self._configured = {each.path: each.value for each in settings}
        self._originals = {each.path: each.holder[each.key] for each in settings}
        self._lr_options = {
            f"{path}.lr": {key: _plain(group[key]) for key in _LR_OPTIONS if key in group}
            for path, group in self._groups()
        }
        self._scheduler_vars = [(each, dict(vars(each))) for each in schedulers.values()]
        self._keep = list(keep) if isinstance(keep, Iterable) and not isinstance(keep, str) else [keep]
        known = sorted({each.key for each in settings})
        if unknown := [name for name in self._keep if name not in known]:
            raise UsageError(
                f"resume(keep=) has unknown hyperparameters: {unknown}.", hint=f"Choose from: {', '.join(known)}."
            )
        self.kept: set[str] = set()
        """The names in `keep` whose values the script has changed, after `reconcile`."""
        self.record = encode(self._configured)
        """The configuration in effect, encoded once because it is part of every snapshot."""

    def _groups(self) -> Iterator[tuple[str, dict[str, Any]]]:
        seen = set()
        for i, optimizer in enumerate(self._optimizers):
            for g, group in enumerate(optimizer.param_groups):
                if id(group) not in seen:  # wrappers share groups with their inner optimizers
                    seen.add(id(group))
                    yield f"optim.{i}.group{g}", group

    def _settings(self) -> Iterator[_Setting]:
        found = []
        for path, group in self._groups():
            keys = [key for key in group if key not in ("params", "param_names", *_LR_OPTIONS)]
            found += [_Setting(f"{path}.{key}", key, group, is_option=True) for key in keys]
        for path, scheduler in self._schedulers.items():
            keys = [key for key in inspect.signature(type(scheduler).__init__).parameters if key != "last_epoch"]
            found += [_Setting(f"{path}.{key}", key, vars(scheduler)) for key in keys if key in vars(scheduler)]
        for path, values in self._dicts.items():
            found += [_Setting(f"{path}.{k}", k, values) for k, v in values.items() if type(v) in (int, float, bool)]
        return (each for each in found if isinstance(each.key, str) and each.value is not NotImplemented)

    def current_options(self) -> dict[str, object]:
        """Return the options of all parameter groups as they are now, by path."""
        return {each.path: _plain(each.holder[each.key]) for each in self._settings() if each.is_option}

    def reconcile(self, record: bytes | None) -> Iterator[tuple[str, str]]:
        """Compare the loaded state with the script's values and apply `keep`. Yield (event, message) pairs.

        Args:
            record: the checkpoint's `record`, or None if it has none that applies to this layout.
        """
        previous = decode(record) if record else {}
        effective = dict(self._configured)
        kept: list[_Setting] = []
        messages: dict[bool, list[str]] = {True: [], False: []}
        overridden: set[str] = set()
        for setting in list(self._settings()):
            if setting.path not in self._configured:
                continue
            keep, new = setting.key in self._keep, self._configured[setting.path]
            if setting.path not in previous and not keep and self._may_advance(setting):
                continue
            old = previous.get(setting.path, setting.value)
            if _same(old, new) or _same(setting.value, new):
                continue
            messages[keep].append(f"{setting.path} (script {new!r}, checkpoint {old!r})")
            if keep:
                self._apply(setting, old, new)
                kept.append(setting)
                self.kept.add(setting.key)
            else:
                effective[setting.path] = old
                overridden.add(setting.key)
        self._update_schedulers(kept)
        self.record = encode(effective)
        if kept:
            yield "hyperparameters_kept", f"using the script's values for {_join(messages[True])}"
        if overridden:
            names = tuple(sorted({*overridden, *self._keep}))
            yield (
                "hyperparameters_overridden",
                f"the checkpoint overrides {_join(messages[False])}. "
                f"To use the script's values, pass keep={names!r} to resume(), enable() or BaftCallback",
            )

    def _may_advance(self, setting: _Setting) -> bool:
        """Return True if training itself may have changed the loaded value."""
        if not setting.is_option:
            return any(setting.holder is each for each in self._dicts.values())
        if setting.key == "lr":
            return bool(self._schedulers) and "initial_lr" not in setting.holder
        return setting.key in ("momentum", "betas") and "max_momentum" in setting.holder

    def _apply(self, setting: _Setting, old: Any, new: Any) -> None:
        holder, key = setting.holder, setting.key
        if setting.is_option and key == "lr":
            scheduled = "initial_lr" in holder or any(_group_index(s, holder) >= 0 for s in self._schedulers.values())
            _assign(holder, key, float(holder[key]) / old * new if scheduled and old else new)
            if "initial_lr" in holder:
                for option, value in {"initial_lr": new, **self._lr_options[setting.path]}.items():
                    _assign(holder, option, value)
        else:
            original = self._originals[setting.path]
            _assign(holder, key, new if isinstance(original, torch.Tensor) else original)

    def _update_schedulers(self, kept: Sequence[_Setting]) -> None:
        """Continue each affected schedule from its saved position with the kept values."""
        groups = [each.holder for each in kept if each.is_option and each.key == "lr"]
        affected = []
        for scheduler, original in self._scheduler_vars:
            indices = [i for group in groups if (i := _group_index(scheduler, group)) >= 0]
            for name in set(_LR_LISTS) & set(original):
                for i in indices:
                    getattr(scheduler, name)[i] = original[name][i]
            edited = any(each.holder is vars(scheduler) for each in kept)
            if edited and "_schedule_phases" in original:  # OneCycleLR derives them from total_steps
                scheduler._schedule_phases = original["_schedule_phases"]
            if indices or edited:
                affected.append(scheduler)
        active = _active(list(self._schedulers.values()))
        for scheduler in affected:
            if [each for each in active if each.optimizer is scheduler.optimizer] == [scheduler]:
                _recompute_lr(scheduler)
        for scheduler in affected:
            if hasattr(scheduler, "_last_lr"):
                scheduler._last_lr = [_plain(group["lr"]) for group in scheduler.optimizer.param_groups]


def _active(schedulers: Sequence[Any]) -> list[Any]:
    """Return the schedulers that set the learning rate at the current step."""
    idle = []
    for each in schedulers:
        if isinstance(each, lr_scheduler.SequentialLR):
            current = bisect_right(each._milestones, each.last_epoch)
            idle += [child for i, child in enumerate(each._schedulers) if i != current]
    return [each for each in schedulers if each not in idle and not hasattr(each, "_schedulers")]


def _recompute_lr(scheduler: Any) -> None:
    """Evaluate schedules that have a closed form. Scaling alone is wrong for those with a fixed minimum."""
    if type(scheduler) is lr_scheduler.CosineAnnealingLR:
        rates = scheduler._get_closed_form_lr()
    elif type(scheduler) in _STATELESS:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "To get the last learning rate")
            rates = scheduler.get_lr()
    else:
        return
    for group, rate in zip(scheduler.optimizer.param_groups, rates, strict=True):
        _assign(group, "lr", rate)


def _group_index(scheduler: Any, group: object) -> int:
    return next((i for i, each in enumerate(scheduler.optimizer.param_groups) if each is group), -1)


def _assign(holder: dict[str, Any], key: str, value: Any) -> None:
    if isinstance(holder.get(key), torch.Tensor):  # compiled and captured steps hold on to the tensor
        holder[key].detach().fill_(value)
    else:
        holder[key] = value


def _plain(value: Any) -> Any:
    """Return a scalar or a list of scalars, or NotImplemented for anything else."""
    if isinstance(value, np.number) or (isinstance(value, torch.Tensor) and value.numel() == 1):
        return value.item()
    if isinstance(value, list | tuple | Counter):
        items = [_plain(item) for item in value]
        return NotImplemented if NotImplemented in items else items
    return value if value is None or type(value) in (bool, int, float, str) else NotImplemented


def _same(a: object, b: object) -> bool:
    return a == b or repr(a) == repr(b)  # repr makes NaN equal to itself


def _join(items: Sequence[str]) -> str:
    return ", ".join(items[:8]) + (f" and {len(items) - 8} more" if len(items) > 8 else "")
