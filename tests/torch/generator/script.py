"""The data code of a training script, which knows nothing of baftd.

Each run executes this file as a new module, so that no class, closure or global survives a failure. A sample is a pair
of its index and a value.
"""

from __future__ import annotations

import functools
import itertools
import os
import random
import sys
from collections import deque
from types import ModuleType

import numpy as np
import torch
from torch.utils import data
from torchdata.stateful_dataloader import StatefulDataLoader

BATCH_SIZE = 2
LARGE = 160_000
"""Number of 8-byte elements in an array that is too large to hash at every batch."""


def global_noise():
    return random.random() + np.random.rand() + torch.rand(()).item()


# ------------------------------------------------------------ homes of state


class InAttribute:
    def get(self):
        return self.value

    def set(self, value):
        self.value = value


class InSlot:
    __slots__ = ("value",)
    get = InAttribute.get
    set = InAttribute.set


class InElement:
    def __init__(self, container):
        self.container = container
        self.index = len(container) * 5 // 7

    def get(self):
        return self.container[self.index]

    def set(self, value):
        self.container[self.index] = value


def in_class():
    class InClass:
        def get(self):
            return InClass.value

        def set(self, value):
            InClass.value = value

    return InClass()


def in_closure():
    held = None

    class InClosure:
        def get(self):
            return held

        def set(self, value):
            nonlocal held
            held = value

    return InClosure()


def new_module(source="", **names):
    """Return another module of the script."""
    candidates = (f"{__name__}_{number}" for number in itertools.count())
    module = ModuleType(next(name for name in candidates if name not in sys.modules))
    vars(module).update(names, __file__=__file__)
    sys.modules[module.__name__] = module
    exec(source, vars(module))
    return module


IN_GLOBAL = """
class InGlobal:
    def get(self):
        return VALUE

    def set(self, value):
        global VALUE
        VALUE = value
"""
IN_MODULE = """
class InModule:
    def get(self):
        return config.value

    def set(self, value):
        config.value = value
"""
HOMES = {
    "attribute": InAttribute,
    "slot": InSlot,
    "class": in_class,
    "closure": in_closure,
    "global": lambda: new_module(IN_GLOBAL).InGlobal(),
    "module": lambda: new_module(IN_MODULE, config=new_module()).InModule(),
    "long_list": lambda: InElement([None] * 200),
    "large_array": lambda: InElement(np.zeros(LARGE)),
    "large_tensor": lambda: InElement(torch.zeros(LARGE, dtype=torch.float64)),
}


# ------------------------------------------------------------ transforms and collators


class Stateless:
    def __init__(self, part, seed, size):
        self.seed = seed
        self.size = size

    def begin_epoch(self, epoch):
        pass


class Stateful(Stateless):
    def __init__(self, part, seed, size):
        super().__init__(part, seed, size)
        self.resets = part.resets
        self.period = size // 3 if part.is_rare else 1
        self.state = HOMES[part.home]()
        self.state.set(self.initial(0))

    def initial(self, epoch):
        return 0

    def begin_epoch(self, epoch):
        if self.resets:
            self.state.set(self.initial(epoch))

    def applies_to(self, index):
        return (index + self.seed) % self.period == 0

    def __call__(self, index, value):
        return self.apply(index, value) if self.applies_to(index) else value


class GlobalNoise(Stateless):
    def __call__(self, index, value):
        return value + global_noise()


@functools.lru_cache(maxsize=32)
def decode(index):
    return index / 7


class FunctoolsCache(Stateless):
    def __call__(self, index, value):
        return value + decode(index)


class OwnNoise(Stateful):
    def initial(self, epoch):
        kind = (random.Random, np.random.default_rng, np.random.RandomState)[self.seed % 3]
        return kind(self.seed + epoch)

    def apply(self, index, value):
        return value + self.state.get().random()


class Schedule(Stateful):
    """Changes only between epochs."""

    def begin_epoch(self, epoch):
        self.state.set(epoch)

    def apply(self, index, value):
        return value + float(self.state.get())


class Cache(Stateful):
    """Has no effect on the batches."""

    def initial(self, epoch):
        return {}

    def apply(self, index, value):
        return value + self.state.get().setdefault(index, index / 7)


class RandomCache(Cache):
    """Keeps each sample's first augmentation."""

    def apply(self, index, value):
        cache = self.state.get()
        if index not in cache:
            cache[index] = random.random()
        return value + cache[index]


class FirstEpochCache(Stateful):
    """Is written in the first epoch, and only read in later ones."""

    is_filled = False

    def initial(self, epoch):
        zeros = torch.zeros if self.seed % 2 else np.zeros
        return zeros(2 * LARGE if self.seed % 3 else self.size)

    def begin_epoch(self, epoch):
        self.is_filled = epoch > 0

    def apply(self, index, value):
        if not self.is_filled:
            self.state.get()[index] = index + 1
        return value + float(self.state.get()[index])


class Counter(Stateful):
    def apply(self, index, value):
        self.state.set(self.state.get() + 1)
        return value + float(self.state.get())


class Threshold(Stateful):
    """Counts without any effect until the end of the first epoch."""

    def apply(self, index, value):
        self.state.set(self.state.get() + 1)
        return value + float(self.state.get() >= self.size // self.period)


class Average(Stateful):
    def apply(self, index, value):
        self.state.set(0.9 * float(self.state.get()) + 0.1 * value)
        return value - float(self.state.get())


class Pool(Stateful):
    """Mixes a sample with an earlier one. The pool's length never changes."""

    def initial(self, epoch):
        return [0.0] * (2, 5, 80)[self.seed % 3]

    def apply(self, index, value):
        pool = self.state.get()
        position = (index + self.seed) % len(pool)
        earlier, pool[position] = pool[position], value
        return value + earlier / 2


class Plain(Stateless):
    def __call__(self, samples):
        return samples


class Masking(Stateful):
    def initial(self, epoch):
        return torch.Generator().manual_seed(self.seed + epoch)

    def apply(self, index, value):
        return value * torch.rand((), generator=self.state.get()).item()

    def __call__(self, samples):
        return [(index, Stateful.__call__(self, index, value)) for index, value in samples]


class Packing(Stateful):
    """Keeps a document that does not fit until a later batch has space for it."""

    def initial(self, epoch):
        return []

    def __call__(self, samples):
        first, *others = samples
        waiting = self.state.get()
        packed = [first]
        if first[0] % 7 == 0:
            packed += waiting
            waiting.clear()
        for sample in others:
            (waiting if self.applies_to(sample[0]) else packed).append(sample)
        return packed


PARTS = {
    "global_noise": GlobalNoise,
    "own_noise": OwnNoise,
    "schedule": Schedule,
    "functools_cache": FunctoolsCache,
    "cache": Cache,
    "random_cache": RandomCache,
    "first_epoch_cache": FirstEpochCache,
    "counter": Counter,
    "threshold": Threshold,
    "average": Average,
    "pool": Pool,
    "plain": Plain,
    "masking": Masking,
    "packing": Packing,
}


def transformed(transforms, index, value):
    for transform in transforms:
        value = transform(index, value)
    return index, value


class Collate:
    """Counts its calls by writing to a descriptor, which works across workers and is not state of the loader."""

    def __init__(self, collator, transforms, descriptor, makes_tensors):
        self.collator = collator
        self.transforms = transforms
        self.descriptor = descriptor
        self.makes_tensors = makes_tensors

    def __call__(self, samples):
        os.write(self.descriptor, b".")
        samples = [transformed(self.transforms, int(index), float(value)) for index, value in samples]
        rows = np.array(self.collator(samples), dtype=np.float64)
        return {"rows": torch.from_numpy(rows) if self.makes_tensors else rows}


# ------------------------------------------------------------ sources


class Source:
    def __init__(self, size, transforms, path):
        self.size = size
        self.transforms = transforms
        self.path = path

    def read(self, index):
        return index + 0.5

    def load(self, index):
        return transformed(self.transforms, index, self.read(index))


class Rows(Source, data.Dataset):
    def __len__(self):
        return self.size

    def __getitem__(self, index):
        return self.load(int(index))


class FileRows(Rows):
    file = None

    def read(self, index):
        if self.file is None:
            self.file = open(self.path, "rb")  # noqa: SIM115  each worker opens its own, and keeps it
        self.file.seek(8 * index)
        return float(np.frombuffer(self.file.read(8))[0])


class MappedRows(Rows):
    def __init__(self, *args):
        super().__init__(*args)
        self.values = np.memmap(self.path, np.float64, "r")

    def read(self, index):
        return float(self.values[index])


def concatenated(size, transforms, path):
    rows = Rows(size, transforms, path)
    return data.ConcatDataset([data.Subset(rows, range(start, size, 2)) for start in range(2)])


def shuffle_buffer(samples, rng):
    buffer = []
    for sample in samples:
        buffer.append(sample)
        if len(buffer) > 5:
            yield buffer.pop(rng.randrange(len(buffer)))
    yield from buffer


class Stream(Source, data.IterableDataset):
    def shard(self):
        worker = data.get_worker_info()
        return range(worker.id, self.size, worker.num_workers) if worker else range(self.size)

    def __iter__(self):
        for index in self.shard():
            yield self.load(index)


class ShuffledStream(Stream):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return shuffle_buffer(super().__iter__(), random.Random(self.epoch))


class CountingStream(Stream):
    passes = 0

    def __iter__(self):
        self.passes += 1
        return shuffle_buffer(super().__iter__(), random.Random(self.passes))


class StatefulStream(Stream):
    position = start = 0

    def __iter__(self):
        self.position = self.start
        self.start = 0
        return self.remaining()

    def remaining(self):
        for index in self.shard()[self.position :]:
            self.position += 1
            yield self.load(index)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = self.start = state["position"]


class BufferedStatefulStream(StatefulStream):
    """Omits its shuffle buffer from its state."""

    def __iter__(self):
        return shuffle_buffer(super().__iter__(), random.Random(0))


SOURCES = {
    "rows": Rows,
    "tensors": lambda size, *_: data.TensorDataset(torch.arange(size), torch.arange(size) + 0.5),
    "subset": lambda size, *args: data.Subset(Rows(size, *args), list(reversed(range(size)))),
    "concatenated": concatenated,
    "file": FileRows,
    "read_only_map": MappedRows,
    "stream": Stream,
    "shuffled_stream": ShuffledStream,
    "counting_stream": CountingStream,
    "stateful_stream": StatefulStream,
    "buffered_stateful_stream": BufferedStatefulStream,
}


# ------------------------------------------------------------ samplers


class Sampler(data.Sampler):
    def __init__(self, size):
        self.order = list(range(size))

    def __len__(self):
        return len(self.order)


class CountingSampler(Sampler):
    passes = 0

    def __iter__(self):
        self.passes += 1
        yield from random.Random(self.passes).sample(self.order, len(self))


class InPlaceSampler(Sampler):
    def __iter__(self):
        random.Random(0).shuffle(self.order)
        yield from self.order


class NumpySampler(Sampler):
    def __init__(self, size):
        super().__init__(size)
        self.rng = np.random.default_rng(size)

    def __iter__(self):
        yield from self.rng.permutation(self.order).tolist()


class LazyGlobalSampler(Sampler):
    def __iter__(self):
        for _ in self.order:
            yield random.choice(self.order)


class Buckets:
    epoch = 0

    def __init__(self, size):
        self.buckets = [list(range(size)[start : start + BATCH_SIZE]) for start in range(0, size, BATCH_SIZE)]

    def __len__(self):
        return len(self.buckets)

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        yield from random.Random(self.epoch).sample(self.buckets, len(self))


SAMPLER_OPTIONS = {
    "sequential": lambda size: {},
    "shuffle": lambda size: {"shuffle": True},
    "generator": lambda size: {"shuffle": True, "generator": torch.Generator().manual_seed(size)},
    "distributed": lambda size: {"sampler": data.DistributedSampler(range(size), num_replicas=1, rank=0)},
    "weighted": lambda size: {"sampler": data.WeightedRandomSampler(range(size, 2 * size), size)},
    "buckets": lambda size: {"batch_sampler": Buckets(size), "batch_size": 1},
    "counting": lambda size: {"sampler": CountingSampler(size)},
    "in_place": lambda size: {"sampler": InPlaceSampler(size)},
    "numpy": lambda size: {"sampler": NumpySampler(size)},
    "numpy_not_in_extra": lambda size: {"sampler": NumpySampler(size)},
    "lazy_global": lambda size: {"sampler": LazyGlobalSampler(size)},
}


# ------------------------------------------------------------ wrappers


def set_epoch(loader, epoch):
    for part in (loader, *(getattr(loader, name, None) for name in ("dataset", "sampler", "batch_sampler"))):
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)


def shifted(batch, offset):
    rows = torch.as_tensor(batch["rows"]).clone()
    rows[:, 1] += offset
    return {"rows": rows}


class Wrapper:
    def __init__(self, loader, batches):
        self.loader = loader
        self.batches = batches

    def set_epoch(self, epoch):
        set_epoch(self.loader, epoch)


class Forwarding(Wrapper):
    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        return iter(self.loader)


class Prefetching(Forwarding):
    def prepare(self, batch):
        return batch

    def __iter__(self):
        queue = deque()
        for batch in self.loader:
            queue.append(self.prepare(batch))
            if len(queue) > 2:
                yield queue.popleft()
        while queue:
            yield queue.popleft()


class Noisy(Prefetching):
    def prepare(self, batch):
        return shifted(batch, global_noise())


class Centering(Forwarding):
    def __iter__(self):
        mean = 0.0
        for batch in self.loader:
            mean = 0.9 * mean + 0.1 * float(batch["rows"][0, 1])
            yield shifted(batch, -mean)


class Limited(Wrapper):
    def __len__(self):
        return self.batches - 2

    def __iter__(self):
        yield from itertools.islice(self.loader, len(self))


class Dropping(Wrapper):
    def __iter__(self):
        for batch in self.loader:
            if int(batch["rows"][0, 0]) % 11 != 10:
                yield batch


WRAPPERS = {
    "none": lambda loader, batches: loader,
    "forwarding": Forwarding,
    "prefetching": Prefetching,
    "noisy": Noisy,
    "limited": Limited,
    "dropping": Dropping,
    "centering": Centering,
}


class Pipeline:
    """The loader of a case, and what the script does with it."""

    def __init__(self, case, path, descriptor):
        size = case.batches * BATCH_SIZE - case.partial_batch
        self.case = case
        self.parts = [PARTS[part.kind](part, case.seed, size) for part in (*case.transforms, case.collator)]
        *transforms, collator = self.parts
        # Arrays leave a worker much faster than tensors do, but Accelerate cannot dispatch them.
        makes_tensors = not case.workers or case.front_end in ("accelerate", "transformers")
        kind = StatefulDataLoader if case.stateful_loader or case.front_end == "attached" else data.DataLoader
        self.inner = kind(
            SOURCES[case.source](size, transforms, path),
            collate_fn=Collate(collator, transforms if case.source == "tensors" else [], descriptor, makes_tensors),
            num_workers=case.workers,
            persistent_workers=case.persistent and case.workers > 0,
            **{"batch_size": BATCH_SIZE, **SAMPLER_OPTIONS[case.sampler](size)},
        )
        self.extra = {"sampler": self.inner.sampler.rng} if case.sampler == "numpy" else {}

    def loader(self, prepare=None):
        return WRAPPERS[self.case.wrapper](prepare(self.inner) if prepare else self.inner, self.case.batches)

    def begin_epoch(self, epoch):
        for part in self.parts:
            part.begin_epoch(epoch)
