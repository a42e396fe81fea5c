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

from baft_torch._data.loader import has_running_workers, is_map_style, is_persistent, is_torch_loader, length_of
from baft_torch._data.recorder import recorder_of, recording
from baft_torch._util.patching import patch_attribute

__all__ = ["OtherLoaders"]


@dataclass
class _Usage:
    """How the script uses a loader. Times are numbers of steps in this process."""

    loader: Callable[[], Any]
    created: int
    """-1 if the loader existed before `resume()`, or is known to outlive a restart."""
    key: str = ""
    last_used: int = -1
    seen: tuple[int, int] = (0, 0)
    """The recorder's passes and batches at that time."""
    spans_steps: bool = False


class OtherLoaders:
    """Follows the loaders that start persistent workers after `start()`."""

    def __init__(self) -> None:
        self._usages: dict[int, _Usage] = {}
        self._pending: list[Mapping[str, Any]] = []
        self._steps = 0
        self._patches = ExitStack()

    def start(self, saved: Iterable[Mapping[str, Any]]) -> None:
        """Begin, after `resume()`. `saved` is the checkpoint's result of `state()`."""
        self._pending = list(saved)
        self._patches.enter_context(recording(self._on_iterator))
        stateful = getattr(sys.modules.get("torchdata.stateful_dataloader"), "StatefulDataLoader", None)
        for kind in filter(None, (DataLoader, stateful)):
            self._patches.callback(patch_attribute(kind, "__init__", self._noting_creation(kind.__init__)))

    def close(self) -> None:
        """Remove the patches."""
        self._patches.close()

    def step(self) -> None:
        """Record a step boundary."""
        self._update()
        self._steps += 1

    def state(self) -> list[Mapping[str, Any]]:
        """Return the loaders whose next pass will reuse their workers, as plain data."""
        self._update()
        found = list(self._pending)
        for usage in list(self._usages.values()):
            if usage.key and (loader := usage.loader()) is not None and self._is_reused(usage, loader):
                found.append({"key": usage.key, "workers": recorder_of(loader).saved_workers()})
        return found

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
            elif usage.key and (seen := (recorder_of(loader).passes, recorder_of(loader).count)) != usage.seen:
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
        if loader.generator is not None:  # it draws nothing from the global RNG
            return
        usage = self._usages.get(id(loader))
        if usage is None or usage.loader() is not loader:
            usage = self._usages[id(loader)] = _Usage(weakref.ref(loader), -1)
        length = length_of(loader.dataset) if is_map_style(loader) else None
        usage.key = f"{type(loader.dataset).__name__} {length} {loader.batch_size} {type(loader.sampler).__name__}"
        if saved := next((each for each in self._pending if each["key"] == usage.key), None):
            self._pending.remove(saved)
            recorder.continue_from(saved["workers"])
            recorder.hides_start, recorder.passes, usage.created = True, recorder.passes + 1, -1
