"""Adjust baftd's dataset seed for the operations that read it outside the job's own iterators."""

from __future__ import annotations

from contextlib import ExitStack
from functools import cache, wraps
from typing import Any
from weakref import WeakSet

from mindspore import dataset as ds
from mindspore.dataset.engine.datasets import _ToDevice
from mindspore.dataset.engine.iterators import Iterator
from mindspore.dataset.transforms.transforms import Implementation, TensorOperation, is_pil

from baft_mindspore._state._pipeline import is_split
from baft_mindspore._state.data_seed import DATA_SEED

__all__ = ["patch_seed_readers"]

_RANDOM_TRANSFORMS = (
    "Rand", "AutoAugment", "BoundingBoxAugment", "CutMixBatch", "CutOut", "Dither", "FrequencyMasking", "GriffinLim",
    "MixUpBatch", "TimeMasking", "TrivialAugmentWide", "UniformAugment",
)  # fmt: skip
"""Prefixes of the names of the built-in transforms that draw random numbers."""


@cache
def patch_seed_readers() -> None:
    """Patch MindSpore, for the rest of the process. The patches do nothing while the script has its own seed."""
    _watch_transforms()
    _watch_random_access()
    _watch_splits(Iterator)
    _watch_splits(_ToDevice)


def _watch_transforms() -> None:
    """Unset the seed for a random transform, which would otherwise treat all samples alike."""
    call = TensorOperation.__call__

    @wraps(call)
    def release_and_call(transform: Any, *inputs: Any) -> Any:
        if _draws_from_seed(transform, inputs):
            DATA_SEED.release()
        return call(transform, *inputs)

    TensorOperation.__call__ = release_and_call


def _draws_from_seed(transform: Any, inputs: tuple[Any, ...]) -> bool:
    """Return True if an eager call is random, and does not draw from Python's RNG."""
    is_random = any(kind.__name__.startswith(_RANDOM_TRANSFORMS) for kind in type(transform).__mro__)
    if not is_random or transform.implementation == Implementation.PY:
        return False
    return not (hasattr(transform, "_execute_py") and all(map(is_pil, inputs)))


def _watch_splits(reader_class: Any) -> None:
    """Give all iterators over a `Dataset.split()` one seed, such as those for validation or inside a source."""
    create = reader_class.__init__

    @wraps(create)
    def seed_and_create(reader: Any, dataset: Any, *args: Any, **kwargs: Any) -> None:
        with DATA_SEED.fixed() if is_split(dataset) else ExitStack():
            create(reader, dataset, *args, **kwargs)

    reader_class.__init__ = seed_and_create


def _watch_random_access() -> None:
    """Seed the permutation that a `GeneratorDataset` draws once, when it is first indexed, as by another dataset."""
    get_item = ds.GeneratorDataset.__getitem__
    seeded: WeakSet[Any] = WeakSet()

    @wraps(get_item)
    def seed_and_get(dataset: Any, index: Any) -> Any:
        if dataset in seeded or DATA_SEED.chosen is None:
            return get_item(dataset, index)
        with DATA_SEED.fixed():
            if dataset not in seeded:  # another thread may have come first
                vars(dataset).pop("generator_op", None)  # from a look at the data before the job had its seed
            item = get_item(dataset, index)
            seeded.add(dataset)
        return item

    ds.GeneratorDataset.__getitem__ = seed_and_get
