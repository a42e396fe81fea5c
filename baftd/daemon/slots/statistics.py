"""Find running statistics of normalization layers that have turned NaN.

One bad batch spoils them for good. Training does not use them, so the loss stays finite, but predictions do not.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from baftd.checkpoint.serialization.shard import ShardMap
from baftd.daemon.slots.nonfinite import SAMPLE_BYTES, Region, scan
from baftd.memory.slot_file import SlotFile

_NAME = re.compile(r"((^|[._])(running|moving)_|(^|\.)batch_stats\.(.*\.)?)(mean|var|variance|std)$")
"""As PyTorch, MindSpore, Keras and Flax name them."""
_DTYPES = ("F64", "F32", "BF16", "F16")


def statistics_regions(layout: ShardMap) -> list[Region]:
    """Return the statistics in a shard. They are small enough to be read in full at every snapshot."""
    return [
        Region(place.entry.name, place.entry.dtype, place.offset, place.nbytes)
        for place in layout.placements
        if place.entry.dtype in _DTYPES and place.nbytes <= SAMPLE_BYTES and _NAME.search(place.entry.name)
    ]


def find_bad_statistics(slot: SlotFile, regions: Iterable[Region]) -> list[Region]:
    """Return elements that make predictions NaN. An infinite variance only silences its channel. Raises `OSError`."""
    findings = scan(slot, regions)
    return [element for (tensor, kind), element in findings.items() if kind == "nan" or tensor.endswith("mean")]
