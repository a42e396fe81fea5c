"""Seed the datasets of a script that has set no seed, so that a resumed run reads the same samples.

One fixed seed would make such a script less random than it is without baftd:

- Every new iterator would repeat the first one's order and random transforms. Each of the job's iterators therefore
  gets its own seed, which is set only until its first batch.
- `WeightedRandomSampler` reads the seed in every epoch, and would always draw the same samples. Each epoch therefore
  gets its own iterator. Where that is impossible, the sampler stays unseeded.
- An iterable source that reads another dataset would shuffle it alike in every epoch. Each pass gets its own seed.
- A built-in random transform that Python code calls reads the seed in every call, and would treat all samples alike.
  Such a call therefore unsets the seed.

MindSpore has one seed for the whole process. Most operations read it when the iterator is created, and worker
processes before the first batch. `SubsetRandomSampler` reads it in every epoch too, and gets an iterator for each if
possible. Otherwise, and for the sources that shuffle their files, one seed stays set.

All iterators over a `Dataset.split()` need the same seed. If its source reads the seed in every epoch, that seed stays
set, and the job is like a seeded one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import cache, wraps
from itertools import count
from typing import Any
from weakref import WeakSet

from mindspore import dataset as ds
from mindspore.dataset.engine import iterators
from mindspore.dataset.engine.datasets import _ToDevice
from mindspore.dataset.transforms.transforms import Implementation, TensorOperation, is_pil

from baft_mindspore._state._pipeline import Pipeline, is_split
from baft_mindspore._state.data_seed import DATA_SEED, UNSET, derive_seed, is_derived

__all__ = ["IteratorSeeds", "choose_data_seed"]

_RANDOM_TRANSFORMS = (
    "Rand", "AutoAugment", "BoundingBoxAugment", "CutMixBatch", "CutOut", "Dither", "FrequencyMasking", "GriffinLim",
    "MixUpBatch", "TimeMasking", "TrivialAugmentWide", "UniformAugment",
)  # fmt: skip
"""Prefixes of the names of the built-in transforms that draw random numbers."""


def choose_data_seed(attempt_id: str) -> None:
    """Give the job a seed unless the script or the checkpoint has one. Call it before the data is first read."""
    DATA_SEED.choose(attempt_id)
    if DATA_SEED.chosen is not None:
        _patch_seed_readers()


class IteratorSeeds:
    """The seeds of the iterators with which one `Model.train` call or custom loop reads a dataset.

    Args:
        pipeline: The dataset.
        name: Its name, if the job has several.
        begin: The job's batch count at the start of the `Model.train` call.
        sinks: Whether the batches go through a device queue.

    Attributes:
        is_per_epoch: Whether each epoch needs its own iterator.
        is_lost: Whether a resumed run cannot draw the same samples.
    """

    def __init__(self, pipeline: Pipeline, name: str | None, begin: int, *, sinks: bool = False) -> None:
        self.is_lost = self.is_per_epoch = False
        self._pipeline = pipeline
        self._key = f"{name}/{begin}"
        self._seed = DATA_SEED.chosen
        self._is_split = is_split(pipeline.dataset)
        self._held: int | None = None
        self._seeds_passes = False
        if self._seed is None:
            return
        for sampler in pipeline.samplers_of(ds.DistributedSampler):
            if sampler.seed == self._seed or is_derived(sampler.seed):  # a restart may build it before that is set
                sampler.seed = UNSET
        can_reopen = not (sinks or pipeline.always_rereads or pipeline.repeats)
        is_weighted = bool(pipeline.samplers_of(ds.WeightedRandomSampler))
        shuffles_subset = bool(pipeline.samplers_of(ds.SubsetRandomSampler))
        if self._is_split and (is_weighted or shuffles_subset or pipeline.shuffles_files):
            DATA_SEED.hold(self._seed)
            self._seed = None
        elif (is_weighted or shuffles_subset) and can_reopen:
            self.is_per_epoch = True
        elif is_weighted:
            self.is_lost = True
            DATA_SEED.hold(UNSET)
        elif shuffles_subset or pipeline.shuffles_files:
            self._held = derive_seed(self._seed, str(begin))  # without the name, since all datasets share it
            DATA_SEED.hold(self._held)
        else:
            self._seeds_passes = True

    @contextmanager
    def creating(self, epochs: range, first_epoch: int) -> Iterator[None]:
        """Seed an iterator that is created in this block at `first_epoch`, for a call that reads these `epochs`."""
        if self._seed is None:
            yield
            return
        with self._seeding_passes(first_epoch), DATA_SEED.replaced(self._seed_of(epochs), is_creating=True):
            yield

    def starting(self, epochs: range) -> AbstractContextManager[object]:
        """Seed the samplers and worker processes of that iterator, which yields its first batch in this block."""
        if self._seed is None or self.is_lost or self._held is not None:
            return ExitStack()
        return DATA_SEED.replaced(self._seed_of(epochs), is_creating=False)

    def sending(self, first_epoch: int) -> AbstractContextManager[object]:
        """Seed a device queue that starts in this block, and whose sources begin at `first_epoch`."""

        @contextmanager
        def starting() -> Iterator[None]:
            with self._seeding_passes(first_epoch), self.starting(range(self._pipeline.max_epochs)):
                yield

        return self._pipeline.around_send(starting)

    @contextmanager
    def _seeding_passes(self, first_epoch: int) -> Iterator[None]:
        """Make the iterable sources of an iterator that is created in this block set a seed for each pass."""
        with ExitStack() as undo:
            for node, repeats in self._pipeline.stream_nodes if self._seeds_passes else ():
                undo.callback(setattr, node, "source", node.source)
                node.source = self._with_pass_seeds(node.source, count(first_epoch * abs(repeats)))
            yield

    def _with_pass_seeds(self, source: Any, numbers: Iterator[int]) -> Callable[[], Any]:
        def begin_pass() -> Any:
            if (seed := DATA_SEED.chosen) is not None:
                DATA_SEED.hold(derive_seed(seed, f"{self._key}/pass {next(numbers)}"))
            return iter(source) if hasattr(source, "__iter__") else source()

        return begin_pass

    def _seed_of(self, epochs: range) -> int:
        assert self._seed is not None
        if self._is_split:
            return self._seed
        first_epoch = 0 if self._pipeline.continues_first_iterator else epochs.start
        # Skipping to a later epoch of the call must shuffle the files as reading did.
        if self._held is not None and (first_epoch == 0 or len(epochs) > 1):
            return self._held
        return derive_seed(self._seed, f"{self._key}/{first_epoch}")


@cache
def _patch_seed_readers() -> None:
    """Adjust baftd's seed for the operations that read it outside the job's own iterators.

    The patches stay for the rest of the process. They do nothing while the script has its own seed.
    """
    _watch_transforms()
    _watch_random_access()
    _watch_splits(iterators.Iterator)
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
