"""Save the persistent workers of loaders whose position is not tracked, such as a validation loader.

Such a loader draws a seed from the global RNG at its first pass in a process, and never again. A resumed run would draw
once more, which changes all later dropout and shuffling. Loaders are recognized by their dataset and their sizes.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from functools import wraps
from typing import Any

from torch.utils.data import DataLoader

from baft_torch._data.length import length_of
from baft_torch._data.loader import (
    has_running_workers,
    inner_loader,
    is_map_style,
    is_persistent,
    is_torch_loader,
)
from baft_torch._data.recorder import recorder_of, recording
from baft_torch._util.patching import patch_attribute

__all__ = ["OtherLoaders", "keep_workers", "restart_workers"]

_kept: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()


def keep_workers(loader: Any) -> None:
    """Declare that a framework's validation loader is between two passes, and that the next one reuses its workers."""
    if has_running_workers(loader) and not recorder_of(inner := inner_loader(loader)).is_claimed:
        _kept[id(inner)] = inner
        recorder_of(inner).finish_pass()


def restart_workers(loader: Any) -> None:
    """Start a validation loader's persistent workers as the saved run had them. This may draw a seed."""
    if is_persistent(loader):
        recorder = recorder_of(inner_loader(loader))
        recorder.stop_workers()
        recorder.start_workers()


@dataclass
class _Usage:
    """How the script uses a loader. Times are numbers of steps in this process."""

    loader: Callable[[], Any]
    created: int
    """-1 if the loader existed before `resume()`, or is known to outlive a restart."""
    has_started: bool = False
    last_used: int = -1
    seen: tuple[int, int] = (0, 0)
    """The recorder's passes and batches at that time."""
    spans_steps: bool = False


class OtherLoaders:
    """Follows the loaders that start persistent workers after `start()`."""

    def __init__(self) -> None:
        self._usages: dict[int, _Usage] = {}
        self._pending: list[Mapping[str, Any]] = []
        self._steps, self._has_started = 0, False
        self._patches = ExitStack()

    def start(self, saved: Iterable[Mapping[str, Any]]) -> None:
        """Begin with the checkpoint's result of `state()`. A second call does nothing."""
        if self._has_started:
            return
        self._pending, self._has_started = list(saved), True
        self._patches.enter_context(recording(self._on_iterator))
        stateful = getattr(sys.modules.get("torchdata.stateful_dataloader"), "StatefulDataLoader", None)
        for kind in filter(None, (DataLoader, stateful)):
            self._patches.callback(patch_attribute(kind, "__init__", self._noting_creation(kind.__init__)))

    def close(self) -> None:
        """Remove the patches."""
        self._patches.close()
        _kept.clear()

    def step(self) -> None:
        """Record a step boundary."""
        self._update()
        self._steps += 1

    def state(self) -> list[Mapping[str, Any]]:
        """Return the loaders whose next pass will reuse their workers, as plain data."""
        if not (self._usages or self._pending or _kept):
            return []
        self._update()
        loaders = [each for each in _kept.values() if has_running_workers(each)]
        for key, usage in list(self._usages.items()):
            loader = usage.loader()
            if usage.has_started and key not in _kept and loader is not None and self._is_reused(usage, loader):
                loaders.append(loader)
        running = [{"key": _key_of(each), "workers": recorder_of(each).saved_workers()} for each in loaders]
        return [*running, *self._pending]

    def _is_reused(self, usage: _Usage, loader: Any) -> bool:
        recorder = recorder_of(loader)
        if recorder.is_claimed or not has_running_workers(loader):
            return False
        # A script may create a new loader for each evaluation or epoch, and keep the old one until then.
        is_kept = usage.created < 0 or usage.created < usage.last_used < self._steps
        # A script that resumes a loader in the middle of a pass does so in its own way.
        was_cut_short = not usage.spans_steps and (recorder.passes > 1 or usage.last_used < self._steps - 1)
        return is_kept and (recorder.has_finished or was_cut_short)

    def _update(self) -> None:
        for key, usage in list(self._usages.items()):
            if (loader := usage.loader()) is None:
                del self._usages[key]
            elif usage.has_started and (seen := (recorder_of(loader).passes, recorder_of(loader).count)) != usage.seen:
                usage.spans_steps |= seen[0] == usage.seen[0] and usage.last_used < self._steps
                usage.seen, usage.last_used = seen, self._steps

    def _noting_creation(self, original: Callable[..., None]) -> Callable[..., None]:
        @wraps(original)
        def initialize(loader: Any, *args: Any, **kwargs: Any) -> None:
            original(loader, *args, **kwargs)
            if is_persistent(loader):
                self._usages[id(loader)] = _Usage(weakref.ref(loader), self._steps)
                recorder_of(loader).is_new = True

        return initialize

    def _on_iterator(self, loader: Any) -> None:
        if not (is_torch_loader(loader) and is_persistent(loader)) or (recorder := recorder_of(loader)).is_claimed:
            return
        recorder.continue_from(None)
        saved = next((each for each in self._pending if each["key"] == _key_of(loader)), None)
        if loader.generator is not None and not saved:  # it draws nothing from the global RNG
            return
        usage = self._usages.get(id(loader))
        if usage is None or usage.loader() is not loader:
            usage = self._usages[id(loader)] = _Usage(weakref.ref(loader), -1)
        usage.has_started = True
        if saved:
            self._pending.remove(saved)
            recorder.continue_running(saved["workers"])
            usage.created = -1


def _key_of(loader: Any) -> str:
    length = length_of(loader.dataset) if is_map_style(loader) else None
    return f"{type(loader.dataset).__name__} {length} {loader.batch_size} {type(loader.sampler).__name__}"
