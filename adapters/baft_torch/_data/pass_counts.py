"""Save the counters from which the streams of webdataset and mosaicml-streaming seed each pass.

A replay in a later epoch must begin from them. The copies inside persistent workers are saved with those workers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from torch.utils.data import DataLoader

from baft_torch._data.loader import is_instance, wrapped_loader

__all__ = ["load_pass_counts", "read_pass_counts"]

_MAX_DEPTH = 8


def read_pass_counts(loader: Any) -> dict[str, int]:
    """Return the loader's counters by path. Call this between two passes."""
    return {path: getattr(owner, name) for path, owner, name in _find_counters(loader, "loader")}


def load_pass_counts(loader: Any, counts: Mapping[str, int]) -> None:
    """Restore the result of `read_pass_counts`."""
    for path, owner, name in _find_counters(loader, "loader"):
        if path in counts:
            setattr(owner, name, counts[path])


def _find_counters(part: Any, path: str, depth: int = _MAX_DEPTH) -> Iterator[tuple[str, Any, str]]:
    """Yield the path, the owner and the attribute name of each counter."""
    if not depth:
        return
    if is_instance(part, "streaming", "StreamingDataset"):
        yield path, part, "next_epoch"
    elif is_instance(part, "webdataset", "DataPipeline"):
        for index, stage in enumerate(part.pipeline):
            if type(getattr(stage, "__dict__", {}).get("epoch")) is int:
                yield f"{path}.{index}", stage, "epoch"
            yield from _find_counters(stage, f"{path}.{index}", depth - 1)
    elif is_instance(part, "webdataset", "RandomMix") or is_instance(part, "webdataset", "RoundRobin"):
        for index, dataset in enumerate(part.datasets):
            yield from _find_counters(dataset, f"{path}.{index}", depth - 1)
    elif path == "loader" and (wrapped := wrapped_loader(part)) is not None:
        yield from _find_counters(wrapped, path, depth - 1)
    elif isinstance(part, DataLoader):
        yield from _find_counters(getattr(part, "dataset", None), f"{path}.dataset", depth - 1)
