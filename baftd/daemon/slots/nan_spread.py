"""Recognize a diverged shard without a finite one to compare it with.

A placeholder stays in its own tensor, but backpropagation carries a NaN to nearly every trained one. A wrong verdict
would mark all checkpoints of a healthy job, so infinities and isolated NaNs are no evidence here.
"""

from __future__ import annotations

import re
from functools import cached_property
from math import prod

from baftd.checkpoint.health.equality import is_optimizer_state
from baftd.checkpoint.serialization.shard import ShardMap
from baftd.daemon.slots.nonfinite import Findings, Region, is_all_nan
from baftd.memory.slot_file import SlotFile

_MINDSPORE_MOMENT = re.compile(r"(^|\.)(moment[s12]|adam_[mv])\.")
_WEIGHT = re.compile(r"(^|\.)(params\.|(params|weights?|bias|kernel|w)_?\d*$)", re.IGNORECASE)
"""Only names tell weights from buffers in a pytree, a dict of arrays or a DCP state."""


class NanSpread:
    """Judges the samples of the shards that have one layout."""

    def __init__(self, layout: ShardMap, samples: list[Region]) -> None:
        self._layout, self._samples = layout, samples

    def find(self, slot: SlotFile, findings: Findings) -> list[Region]:
        """Return a NaN among the `findings` in the slot's samples if NaNs have spread. Raises `OSError`."""
        if not (affected := {tensor for tensor, kind in findings if kind == "nan"}):
            return []
        if len(affected) < self._tensor_count:
            # A deduplicated shard may consist of one placeholder.
            spread = [one for one in self._groups if len(one & affected) > max(len(one) // 2, bool(self._layout.plan))]
            affected &= set().union(*spread)
        for sample in self._samples:
            if sample.tensor in affected and is_all_nan(slot, sample):
                return [findings[sample.tensor, "nan"]]
        return []

    @cached_property
    def _tensor_count(self) -> int:
        return len({entry.name for entry in self._layout.registered if entry.nbytes})

    @cached_property
    def _groups(self) -> tuple[set[str], set[str]]:
        """The sampled weights, and the optimizer state. The latter decides if most weights are frozen."""
        scalars = {entry.name for entry in self._layout.registered if prod(entry.shape) <= 1}
        names = {sample.tensor for sample in self._samples} - scalars
        optimizer = {name for name in names if is_optimizer_state(name) or _MINDSPORE_MOMENT.search(name)}
        return set(filter(_WEIGHT.search, names - optimizer)), optimizer
