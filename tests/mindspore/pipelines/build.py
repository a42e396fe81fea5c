"""Build the dataset of a case, as a script would. Each part of the pipeline writes its own field of a sample."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import dataset as ds

from tests.mindspore.pipelines.cases import BATCH, PLACES, SAMPLES, Case, Stage

RARE_SAMPLE = 7
FILES = 3
REPEATS = 3
FIELDS = np.eye(6, dtype=np.int64)
INDEX, LEVEL, LOADING, TRANSFORM, FLIP, _ = FIELDS


def make_variable(place: str) -> tuple[Callable[[], int], Callable[[], None]]:
    """Return functions that read and increment a new number."""
    if place == "closure":
        number = 0

        def increment_cell() -> None:
            nonlocal number
            number += 1

        return lambda: number, increment_cell
    if place == "array":
        array = np.zeros(300_000, np.int64)

        def increment_item() -> None:
            array[200_001] += 1

        return lambda: int(array[200_001]), increment_item
    holders = {"attribute": SimpleNamespace(), "class": type("Shared", (), {}), "module": ModuleType("config")}
    holder: Any = holders[place]
    holder.number = 0
    reader = holder() if place == "class" else holder

    def increment_attribute() -> None:
        holder.number += 1

    return lambda: reader.number, increment_attribute


def make_stage(stage: Stage) -> Callable[[int], int]:
    """Return the function that computes a stage's field from a sample's index."""
    read, increment = make_variable(stage.place)
    generator = np.random.default_rng(1)
    cache: dict[int, int] = {}
    held = [0, 0, 0]

    def counter(index: int) -> int:
        increment()
        return read()

    def cached(index: int) -> int:
        if index not in cache:
            cache[index] = index * index
        return cache[index]

    def pool(index: int) -> int:
        held.append(index)
        return held.pop(index % len(held))

    def packing(index: int) -> int:
        held.extend([index] * (2 + index % 3))
        packed = sum(held[:2])
        del held[:2]
        return packed

    compute: Callable[[int], int] = {
        "none": lambda index: 0,
        "plain": lambda index: 3 * index,
        "counter": counter,
        "cache": cached,
        "pool": pool,
        "packing": packing,
        "own_rng": lambda index: int(generator.integers(10**6)),
        "python_rng": lambda index: random.randrange(10**6),
        "numpy_rng": lambda index: np.random.randint(10**6),
    }[stage.kind]
    if stage.is_rare:
        return lambda index: compute(index) if index == RARE_SAMPLE else 0
    return compute


def make_order(case: Case) -> Callable[[], list[int]]:
    """Return the function that lists the indices of the next pass."""
    read, increment = make_variable(case.order_place)
    leftovers = [0, 1, 2]

    def counted() -> list[int]:
        increment()
        return random.Random(read()).sample(range(SAMPLES), SAMPLES)

    def pooled() -> list[int]:
        leftovers.extend(range(SAMPLES))
        return [leftovers.pop(index % 3) for index in range(SAMPLES)]

    return {
        "sequential": lambda: list(range(SAMPLES)),
        "shuffled": lambda: [7 * index % SAMPLES for index in range(SAMPLES)],
        "counted": counted,
        "drawn": lambda: random.sample(range(SAMPLES), SAMPLES),
        "pooled": pooled,
    }[case.order]


class Rows:
    def __init__(self, level: Callable[[], int], load: Callable[[int], int]) -> None:
        self.level = level
        self.load = load

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> tuple[Any]:
        return (index * INDEX + self.level() * LEVEL + self.load(int(index)) * LOADING + FLIP,)


class Wrapper:
    def __init__(self, rows: Rows) -> None:
        self.parts = {"train": [rows]}

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> tuple[Any]:
        return self.parts["train"][0][index]


class Stream:
    def __init__(self, rows: Rows | Wrapper, order: Callable[[], list[int]]) -> None:
        self.rows = rows
        self.order = order

    def __len__(self) -> int:
        return SAMPLES

    def __iter__(self) -> Iterator[Any]:
        for index in self.order():
            yield self.rows[index]


class OwnSampler(ds.Sampler):  # type: ignore[misc]
    def __init__(self, order: Callable[[], list[int]]) -> None:
        super().__init__()
        self.order = order

    def __iter__(self) -> Iterator[int]:
        return iter(self.order())


class Script:
    """The dataset of a case, and the work that changes it between epochs."""

    def __init__(self, case: Case) -> None:
        ms.set_seed(case.seed)
        ds.config.set_seed(case.seed + 10_000)  # above MindSpore's value for "no seed"
        ds.config.set_enable_shared_mem(False)
        ds.config.set_num_parallel_workers(1)
        ds.config.set_fast_recovery("slow_recovery" not in case.operations)
        self._case = case
        self._level, self._raise_level = make_variable(case.change if case.change in PLACES else "attribute")
        self._table = np.arange(SAMPLES)[:, None] * INDEX + FLIP
        self._padding = ds.transforms.PadEnd([len(FIELDS) + 1], 0)
        self._transform = SimpleNamespace(compute=make_stage(case.transform))
        self.data = self._add_operations(self._make_source())
        self.size = self.data.get_dataset_size()

    def configure(self, epoch: int) -> None:
        """Give the data its settings for `epoch`."""
        change = self._case.change
        if change in PLACES:
            while self._level() < epoch:
                self._raise_level()
        elif change == "operation":
            self._padding.pad_value = ds.transforms.PadEnd([1], epoch).pad_value
        elif change == "data" and self._case.source == "files":
            self._write_files(epoch)
        elif change == "data":
            self._table[SAMPLES // 2 :, 1] = epoch

    def reseed(self, epoch: int) -> None:
        """Do the work that must run only once, before `epoch`."""
        if self._case.change == "reseed":
            np.random.seed(epoch)

    def reseed_while_loading(self) -> None:
        """Let the transform call `reseed` at each epoch's first sample, for a reference that has one iterator."""
        if self._case.change != "reseed":
            return
        transform = self._transform.compute
        calls = itertools.count()
        samples = SAMPLES * (REPEATS if "repeat" in self._case.operations else 1)

        def reseed_and_transform(index: int) -> int:
            epoch, sample = divmod(next(calls), samples)
            if not sample:
                self.reseed(epoch)
            return int(transform(index))

        self._transform.compute = reseed_and_transform

    def _write_files(self, level: int) -> list[str]:
        names = [f"{number}.csv" for number in range(FILES)]
        for number, name in enumerate(names):
            Path("new.csv").write_text("".join(f"{index},{level}\n" for index in range(number, SAMPLES, FILES)))
            Path("new.csv").replace(name)
        return names

    def _make_source(self) -> Any:
        case = self._case
        is_shuffled = case.order == "shuffled"
        if case.source == "files":
            # The reference for such a loop uses set_init_step(), which does not reproduce a global shuffle.
            kind = ds.Shuffle.FILES if case.loop == "by_epoch" and not case.rereads else ds.Shuffle.GLOBAL
            files = ds.CSVDataset(self._write_files(0), ",", [0, 0], ["index", "level"], shuffle=is_shuffled and kind)
            return files.map(lambda index, level: index * INDEX + level * LEVEL + FLIP, ["index", "level"], ["x"])
        rows = Rows(self._level, make_stage(case.loading))
        source = Wrapper(rows) if case.is_wrapped else rows
        if case.source == "stream":
            return ds.GeneratorDataset(Stream(source, make_order(case)), ["x"], shuffle=False)
        options: dict[str, Any] = {"shuffle": is_shuffled}
        if case.order not in ("sequential", "shuffled"):
            options = {"sampler": OwnSampler(make_order(case))}
        if case.source == "slices":
            return ds.NumpySlicesDataset(self._table, ["x"], **options)
        if case.workers != "none":
            options |= {"num_parallel_workers": 2, "python_multiprocessing": case.workers == "processes"}
        return ds.GeneratorDataset(source, ["x"], **options)

    def _add_operations(self, data: Any) -> Any:
        case = self._case
        transform = self._transform
        collator = make_stage(case.collator)

        def collate(rows: list[Any], info: Any) -> tuple[list[Any]]:
            return ([np.concatenate([row, [collator(int(row[0]))]]) for row in rows],)

        if case.transform.kind != "none":
            data = data.map(lambda row: row + transform.compute(int(row[0])) * TRANSFORM)
        if "random_op" in case.operations:
            data = data.map(ds.transforms.RandomApply([ds.transforms.Slice([0, 1, 2, 3, 5, 4])]))
        if case.change == "operation":
            data = data.map(self._padding)
        if "filter" in case.operations:
            data = data.filter(lambda row: row[0] % 6 != 5)
        if "shuffle" in case.operations:
            data = data.shuffle(5)
        data = data.batch(BATCH, per_batch_map=None if case.collator.kind == "none" else collate)
        return data.repeat(REPEATS) if "repeat" in case.operations else data
