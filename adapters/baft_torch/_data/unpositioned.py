"""Find a DataLoader that feeds training although nothing saves its position.

The evidence is one iterator that yields a batch in two steps in a row. An iterator that lasts only one step leaves no
position behind. A validation loader is told apart by how it is read: without gradients, or only after the updates.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial, wraps
from types import GeneratorType
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.utils.data import DataLoader
from torch.utils.data.dataloader import _BaseDataLoaderIter

from baft_client.adapter._unsaved.graph import Node
from baft_client.adapter._unsaved.search import UnsavedStateSearch
from baft_client.policy import FIRST_STEPS, Finding, ResumePolicy, subject_of
from baft_torch._util.patching import patch_attribute

__all__ = ["LOADER_NOT_SAVED", "UnpositionedLoaders"]

LOADER_NOT_SAVED = "loader_not_saved"


@dataclass
class _Usage:
    """How the script reads one iterator. Steps are counted from the start of the launch."""

    precedes_update: bool
    """Whether a fetch has come before the update of its step."""
    step: int
    """The step of the latest fetch."""
    streak: int = 1
    """The number of steps in a row that have had a fetch, up to that one."""
    is_settled: bool = False


class UnpositionedLoaders:
    """Watches all DataLoaders during the first steps of a launch.

    Args:
        policy: Judges the findings.
        search: Knows the script's variables, and which objects are saved.
        has_updated: Returns whether an optimizer has run in the current step.
        is_tracked: Returns whether baftd itself is fetching a batch.
    """

    def __init__(
        self,
        policy: ResumePolicy,
        search: UnsavedStateSearch,
        *,
        has_updated: Callable[[], bool],
        is_tracked: Callable[[], bool],
    ) -> None:
        self._policy = policy
        self._search = search
        self._has_updated = has_updated
        self._is_tracked = is_tracked
        self._usages: WeakKeyDictionary[Any, _Usage] = WeakKeyDictionary()
        self._doubted: set[int] = set()
        """The `id()` of the datasets that have cost a snapshot. A loop may start a new pass in every step."""
        self._step = 1
        self._thread = threading.get_ident()
        self._patches = ExitStack()
        original = _BaseDataLoaderIter.__next__

        @wraps(original)
        def fetch(iterator: Any) -> Any:
            batch = original(iterator)
            self._on_fetch(iterator)
            return batch

        self._patches.callback(patch_attribute(_BaseDataLoaderIter, "__next__", fetch))

    def close(self) -> None:
        """Stop watching."""
        self._step = FIRST_STEPS + 1
        self._patches.close()
        self._usages.clear()

    def _on_fetch(self, iterator: Any) -> None:
        if self._step > FIRST_STEPS or threading.get_ident() != self._thread:
            return
        if self._is_tracked() or not torch.is_grad_enabled():
            return
        precedes_update = not self._has_updated()
        usage = self._usages.get(iterator)
        has_begun_pass = iterator._num_yielded == 1  # Persistent workers keep one iterator for all passes.
        if usage is None:
            # A loop that prefetches has taken its first batch before resume().
            self._usages[iterator] = _Usage(precedes_update or not has_begun_pass, self._step)
        elif has_begun_pass:
            usage.streak = 1
            usage.step = self._step
        elif usage.step < self._step:
            usage.streak = usage.streak + 1 if usage.step == self._step - 1 else 1
            usage.step = self._step
            usage.precedes_update |= precedes_update

    def end_step(self, warn: Callable[[str, str], None]) -> None:
        """Pass a step boundary, and report its findings."""
        if self._step > FIRST_STEPS:
            return
        self._policy.report(self._inspect(), warn)
        self._step += 1
        if self._step > FIRST_STEPS:
            self.close()

    def _inspect(self) -> Iterator[Finding]:
        suspects = {
            iterator: usage
            for iterator, usage in self._usages.items()
            if usage.step == self._step and usage.precedes_update and not usage.is_settled
        }
        saved = self._search.find_saved() if suspects else set()
        for iterator, usage in suspects.items():
            if _is_positioned(iterator, saved):
                usage.is_settled = True
            elif usage.streak > 1:
                usage.is_settled = True
                yield _describe(self._search.find(partial(_is_loader_of, iterator)))
            elif id(iterator._dataset) not in self._doubted:
                self._doubted.add(id(iterator._dataset))
                self._policy.doubt(LOADER_NOT_SAVED)


def _is_positioned(iterator: Any, saved: Collection[int]) -> bool:
    """Return whether a saved object holds the position. Workers advance their own copies of a dataset."""
    holders = [iterator, iterator._index_sampler]
    if not iterator._num_workers:
        holders += [iterator._dataset, getattr(iterator._index_sampler, "sampler", iterator)]
    return any(id(holder) in saved for holder in holders)


def _is_loader_of(iterator: Any, value: object) -> bool:
    if not issubclass(type(value), DataLoader):
        return False
    samplers = [vars(value).get(name) for name in ("batch_sampler", "sampler")]
    return any(sampler is iterator._index_sampler for sampler in samplers)


def _describe(loader: Node | None) -> Finding:
    what, name = "a DataLoader", "loader"
    if loader is not None:
        what = loader.description
        is_in_generator = any(type(node.value) is GeneratorType for node in loader.ancestors())
        name = loader.name if loader.name and not is_in_generator else name
    return Finding(
        LOADER_NOT_SAVED,
        subject_of(name),
        f"{what} feeds training, but its position is not saved, so a restart begins its data again",
        f"In a loop over steps, call `batches = ckpt.iterate({name})` after resume(), and then `next(batches)`. In a "
        f"loop over epochs, write `for epoch in range(ckpt.epoch, epochs)` around `for batch in ckpt.batches({name}, "
        f'epoch + 1)`. A further loader needs a name, as in `ckpt.iterate({name}, name="second")`. '
        "If a trainer runs the loop, see the manual's page on other trainers",
    )
