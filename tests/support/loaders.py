"""The table of loaders that every PyTorch front end must resume exactly. Each has `BATCHES` batches per epoch."""

from __future__ import annotations

import itertools
import multiprocessing
import os
import random
from collections import deque

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info
from torchdata.stateful_dataloader import StatefulDataLoader

BATCHES = 24
READS = multiprocessing.Value("i", 0)
"""Number of samples read, in all workers."""
baft_state = {"count_read": "cache"}


def global_noise():
    """Draw a varying number of values from each global RNG."""
    return random.random() + np.random.rand() + float(torch.rand(random.randint(1, 3)).sum())


def count_read():
    with READS.get_lock():
        READS.value += 1


def sample(index, noise):
    count_read()
    return {"x": torch.tensor([index / 50, noise, 1.0], dtype=torch.float32)}


class Rows(Dataset):
    def __init__(self, noise=global_noise, batches=BATCHES):
        self.noise, self.length = noise, 2 * batches

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return sample(index, self.noise())


class OwnGenerators:
    """Holds its generators, as the transforms of Albumentations do. One is used too rarely for a digest to notice."""

    def __init__(self):
        self.choice, self.rare = np.random.default_rng(1), random.Random(2)

    def __call__(self):
        return self.rare.random() if self.choice.random() < 0.2 else 0.0


class LazyGenerator:
    """Creates its generator at its first call in each process, as the collators of Transformers do."""

    def __init__(self):
        self.pid, self.rng = 0, None

    def __call__(self):
        if self.pid != os.getpid():
            self.pid, self.rng = os.getpid(), random.Random(get_worker_info().seed)
        return self.rng.random() + get_worker_info().seed % 7


class Counter:
    """Its count has no effect until late in the first epoch."""

    def __init__(self):
        self.calls = 0

    def __call__(self):
        self.calls += 1
        return float(self.calls > 44)


class History:
    """Depends on all earlier calls, through state that baftd cannot restore."""

    def __init__(self):
        self.seen = []

    def __call__(self):
        self.seen.append(1)
        return len(self.seen) / 50


class AddsFirstSample:
    """Keeps the first sample that it collates, which only the attempt of a seek reveals."""

    first = None

    def __call__(self, rows):
        if self.first is None:
            self.first = rows[0]["x"]
        return {"x": torch.stack([row["x"] for row in rows]) + self.first}


class Masking:
    def __init__(self):
        self.generator = torch.Generator().manual_seed(1)

    def __call__(self, rows):
        x = torch.stack([row["x"] for row in rows])
        return {"x": x * torch.rand(x.shape, generator=self.generator)}


class Stream(IterableDataset):
    """Counts its own epochs, and draws after its last sample."""

    def __init__(self):
        self.passes = 0

    def __iter__(self):
        self.passes += 1
        for index in range(get_worker_info().id, 2 * BATCHES, get_worker_info().num_workers):
            yield sample(index + self.passes, global_noise())
        global_noise()


class StatefulStream(IterableDataset):
    def __init__(self):
        self.index = 0

    def __len__(self):
        return 2 * BATCHES

    def __iter__(self):
        while self.index < 2 * BATCHES:
            self.index += 1
            yield sample(self.index, global_noise())
        self.index = 0

    def state_dict(self):
        return {"index": self.index}

    def load_state_dict(self, state):
        self.index = state["index"]


class Wrapper:
    def __init__(self, loader):
        self.loader = loader

    def __len__(self):
        return len(self.loader)


class SelfIterating(DataLoader):
    """Inherits from DataLoader, reads one batch ahead and is its own iterator, like Ray Train's wrapper."""

    def __init__(self, loader):
        vars(self).update(vars(loader))
        self._dataloader = loader

    def __len__(self):
        return len(self._dataloader)

    def __iter__(self):
        self.current_pass = iter(self._dataloader)
        self.ahead = next(self.current_pass, None)
        return self

    def __next__(self):
        if self.ahead is None:
            raise StopIteration
        batch, self.ahead = self.ahead, next(self.current_pass, None)
        return batch


class Erasing(Wrapper):
    """Applies a random transform in the training process to the batches that it reads ahead, like timm's prefetcher."""

    def __init__(self, loader, depth=1):
        super().__init__(loader)
        self.depth = depth

    def __iter__(self):
        queue = deque()
        for batch in self.loader:
            queue.append({"x": batch["x"] + global_noise()})
            if len(queue) > self.depth:
                yield queue.popleft()
        while queue:
            yield queue.popleft()


class Limited(Wrapper):
    """Ends its pass before the loader does."""

    def __len__(self):
        return BATCHES

    def __iter__(self):
        yield from itertools.islice(self.loader, BATCHES)


class Averaging(Wrapper):
    """Subtracts a running mean, which only the digest of its output reveals."""

    def __iter__(self):
        mean = torch.zeros(3)
        for batch in self.loader:
            mean = 0.9 * mean + 0.1 * batch["x"].mean(0)
            yield {"x": batch["x"] - mean}


def indexed(noise=global_noise, workers=0, *, persistent=False, batches=BATCHES, kind=DataLoader, **options):
    return kind(Rows(noise, batches), 2, shuffle=True, num_workers=workers, persistent_workers=persistent, **options)


LOADERS = {
    "no_workers": lambda kind: indexed(kind=kind),
    "workers": lambda kind: indexed(workers=2, kind=kind),
    "persistent": lambda kind: indexed(workers=2, persistent=True, kind=kind),
    "collator_generator": lambda kind: indexed(collate_fn=Masking(), kind=kind),
    "collator_generator_in_workers": lambda kind: indexed(workers=2, collate_fn=Masking(), kind=kind),
    "own_generators": lambda kind: indexed(OwnGenerators(), kind=kind),
    "own_generators_persistent": lambda kind: indexed(OwnGenerators(), 2, persistent=True, kind=kind),
    "lazy_generator_persistent": lambda kind: indexed(LazyGenerator(), 2, persistent=True, kind=kind),
    "stateful_workers": lambda _: indexed(workers=2, kind=StatefulDataLoader),
    "stateful_stream": lambda _: StatefulDataLoader(StatefulStream(), 2, num_workers=1),
    "counter": lambda _: indexed(Counter(), 1),
    "history": lambda _: indexed(History(), 1),
    "first_sample": lambda _: indexed(workers=1, collate_fn=AddsFirstSample()),
    "persistent_stream": lambda _: DataLoader(Stream(), 2, num_workers=2, persistent_workers=True),
    "self_iterating": lambda _: SelfIterating(indexed()),
    "prefetcher": lambda _: Erasing(indexed(workers=2, persistent=True)),
    "deep_prefetcher": lambda _: Erasing(indexed(generator=torch.Generator().manual_seed(3)), 3),
    "limited": lambda _: Limited(indexed(workers=1, persistent=True, batches=30)),
    "averaging": lambda _: Averaging(indexed(workers=1)),
}
"""Each takes the class of loader that the front end needs."""
ATTACHABLE = list(LOADERS)[:10]
"""The rows that can be a StatefulDataLoader whose state is their whole position."""
REPLAYED = ("history", "first_sample", "persistent_stream", "stateful_stream", "limited", "averaging")
