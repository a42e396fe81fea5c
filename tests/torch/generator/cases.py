"""Draw a data pipeline, a front end and failures from a seed. `script` builds what these names stand for."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass, fields, replace

# Each table gives relative frequencies. Workers and trainers are rare because they take most of the time.
FRONT_ENDS = {
    "batches": 26,
    "epoch_loop": 32,
    "attached": 12,
    "accelerate": 12,
    "fabric": 3,
    "lightning": 8,
    "transformers": 7,
}
INDEXED_SOURCES = {"rows": 30, "tensors": 10, "subset": 8, "concatenated": 8, "file": 6, "read_only_map": 6}
STREAMS = {"stream": 7, "shuffled_stream": 6, "counting_stream": 3, "stateful_stream": 6, "buffered_stateful_stream": 3}
SAMPLERS = {
    "sequential": 3,
    "shuffle": 10,
    "generator": 3,
    "distributed": 4,
    "weighted": 2,
    "buckets": 2,
    "counting": 1,
    "in_place": 1,
    "numpy": 1,
    "numpy_not_in_extra": 2,
    "lazy_global": 1,
}
TRANSFORMS = {
    "global_noise": 8,
    "own_noise": 4,
    "schedule": 4,
    "functools_cache": 2,
    "cache": 2,
    "random_cache": 1,
    "first_epoch_cache": 2,
    "counter": 3,
    "threshold": 2,
    "average": 2,
    "pool": 3,
}
COLLATORS = {"plain": 14, "masking": 2, "packing": 4}
WRAPPERS = {"none": 30, "forwarding": 2, "prefetching": 3, "noisy": 2, "limited": 1, "dropping": 1, "centering": 1}
HOMES = {"attribute": 5, "slot": 1, "class": 2, "closure": 2, "global": 2, "module": 2, "long_list": 1}
NUMBER_HOMES = {**HOMES, "large_array": 3, "large_tensor": 1}
MOMENTS = {"first": 1, "early": 1, "middle": 2, "late": 5, "last": 3, "after": 1}

_HOLD_NUMBERS = ("schedule", "counter", "threshold", "average")
_STATELESS = ("global_noise", "functools_cache", "plain")
_REPRODUCIBLE = (*_STATELESS, "schedule")


@dataclass(frozen=True)
class Part:
    """A transform or a collator."""

    kind: str
    home: str = "attribute"
    """Where it keeps its state."""
    is_rare: bool = False
    """Whether only a few samples of an epoch change that state."""
    resets: bool = False
    """Whether each epoch begins with a fresh state."""

    def __str__(self) -> str:
        if self.kind in _STATELESS:
            return self.kind
        details = [f"state in {self.home}"]
        if self.is_rare:
            details.append("changes rarely")
        if self.resets:
            details.append("reset each epoch")
        return f"{self.kind}({', '.join(details)})"


@dataclass(frozen=True)
class Failure:
    """The checkpoint that a failed run leaves. "after" follows the epoch's end, if the front end can save there."""

    epoch: int
    moment: str

    def __str__(self) -> str:
        return f"{self.moment}@{self.epoch}"

    def batches_before(self, length: int) -> int:
        """Return how many of the epoch's `length` batches have been trained."""
        inside = {"first": 1, "early": 3, "middle": length // 2, "late": length - 3}
        return min(max(inside.get(self.moment, length), 1), length)


@dataclass(frozen=True)
class Case:
    """One job. Each default is the simplest choice."""

    seed: int
    batches: int = 24
    epochs: int = 2
    front_end: str = "epoch_loop"
    source: str = "rows"
    sampler: str = "sequential"
    transforms: tuple[Part, ...] = ()
    collator: Part = Part("plain")
    wrapper: str = "none"
    workers: int = 0
    persistent: bool = False
    stateful_loader: bool = False
    partial_batch: bool = False
    model_draws: bool = False
    """Whether the training step draws from the global RNGs, as dropout does."""
    failures: tuple[Failure, ...] = ()
    on_demand: bool = False
    """The setting of that name, with which baftd reads the loader's position at every step."""
    fails_again: bool = False
    """Whether each resumed run fails after its first step. With `endless`, that step takes no batch."""
    endless: bool = False
    """Whether the front end "batches" uses `iterate()` instead."""

    def __str__(self) -> str:
        words = []
        for field in fields(self):
            value = getattr(self, field.name)
            if value != field.default:
                text = "+".join(map(str, value)) if isinstance(value, tuple) else value
                words.append(field.name if value is True else f"{field.name}={text}")
        return " ".join(words)

    @property
    def is_stream(self) -> bool:
        return self.source in STREAMS

    @property
    def has_position(self) -> bool:
        """Return False if the script iterates by itself over a loader whose state omits its stream or its order."""
        if self.front_end != "attached":
            return True
        if self.is_stream:
            return "stateful" in self.source
        return self.sampler not in ("weighted", "counting", "in_place", "numpy", "numpy_not_in_extra", "lazy_global")

    @property
    def _loses_stream_position(self) -> bool:
        """Return True if a resume between epochs cannot load the position that the stream keeps in an attribute."""
        is_prepared = self.front_end in ("accelerate", "transformers")
        is_loaded = self.front_end == "attached" or (
            self.stateful_loader and self.wrapper == "none" and not is_prepared
        )
        fails_at_end = any(failure.moment in ("last", "after") for failure in self.failures)
        return self.source == "stateful_stream" and not self.workers and fails_at_end and not is_loaded

    @property
    def must_be_exact(self) -> bool:
        """Return True if no warning is acceptable, because the checkpoint or a replay determines every batch."""
        parts = (*self.transforms, self.collator)
        loading_draws = self.wrapper == "noisy" or any(part.kind in ("global_noise", "random_cache") for part in parts)
        has_state = any(part.kind not in _REPRODUCIBLE for part in parts)
        has_state |= self.persistent and any(part.kind == "schedule" for part in parts)  # workers keep its first value
        has_state |= self.sampler in ("counting", "in_place")
        has_state |= self.source in ("counting_stream", "buffered_stateful_stream")
        needs_replay = has_state or self.is_stream or self.wrapper in ("limited", "dropping", "centering")
        if self.sampler == "lazy_global" or (needs_replay and loading_draws and self.model_draws):
            return False  # a replay lacks the training step's draws
        if self._loses_stream_position:
            return False  # nothing tells whether the next epoch resets it
        fetches_before_hooks = self.front_end == "lightning" and self.is_stream and not self.workers
        if fetches_before_hooks and any(part.resets for part in parts):
            return False  # a replay cannot reset the state between the first batch and the second
        if self.front_end == "attached":  # it never replays
            return self.has_position and not needs_replay
        stays_in_first_epoch = all(
            failure.epoch == 0 and failure.moment not in ("last", "after") for failure in self.failures
        )
        return stays_in_first_epoch or not has_state


def draw_case(seed: int) -> Case:
    """Return the case of a seed."""
    rng = random.Random(seed)

    def pick(table):
        return rng.choices(list(table), list(table.values()))[0]

    def draw_part(table):
        kind = pick(table)
        if kind in _STATELESS:
            return Part(kind)
        home = pick(NUMBER_HOMES if kind in _HOLD_NUMBERS else HOMES)
        if kind == "schedule" or kind.endswith("cache"):
            return Part(kind, home)
        return Part(kind, home, is_rare=rng.random() < 0.5, resets=rng.random() < 0.3)

    front_end = pick(FRONT_ENDS)
    source = pick(INDEXED_SOURCES | STREAMS)
    workers = pick({0: 82, 1: 7, 2: 10, 3: 1})
    epochs = pick({2: 3, 3: 1})
    failure_epochs = sorted(pick({0: 5, 1: 3, 2: 1}) % epochs for _ in range(pick({0: 1, 1: 10, 2: 5, 3: 4})))
    return Case(
        seed,
        batches=pick({7: 4, 18: 14, 23: 14, 38: 6, 70: 1, 110: 1}),
        epochs=epochs,
        front_end=front_end,
        source=source,
        sampler="sequential" if source in STREAMS else pick(SAMPLERS),
        transforms=tuple(draw_part(TRANSFORMS) for _ in range(pick({0: 3, 1: 9, 2: 4, 3: 1}))),
        collator=draw_part(COLLATORS),
        wrapper="none" if front_end == "attached" else pick(WRAPPERS),
        workers=workers,
        persistent=workers > 0 and rng.random() < 0.5,
        stateful_loader=rng.random() < (0.8 if "stateful" in source else 0.12),
        partial_batch=rng.random() < 0.3,
        model_draws=rng.random() < 0.6,
        failures=tuple(Failure(epoch, pick(MOMENTS)) for epoch in failure_epochs),
        on_demand=rng.random() < 0.2,
        fails_again=rng.random() < 0.4,
        endless=front_end == "batches" and rng.random() < 0.6,
    )


def simpler_cases(case: Case) -> Iterator[Case]:
    """Yield the cases that lack one feature of `case`."""
    for field in fields(case):
        value = getattr(case, field.name)
        if isinstance(value, tuple):
            for index in range(len(value)):
                yield replace(case, **{field.name: value[:index] + value[index + 1 :]})
        elif field.name not in ("seed", "epochs", "batches") and value != field.default:
            yield replace(case, **{field.name: field.default})
    for collator in _simpler_parts(case.collator):
        yield replace(case, collator=collator)
    for index, transform in enumerate(case.transforms):
        for simpler in _simpler_parts(transform):
            yield replace(case, transforms=(*case.transforms[:index], simpler, *case.transforms[index + 1 :]))


def _simpler_parts(part: Part) -> Iterator[Part]:
    for field in fields(part):
        if field.name != "kind" and getattr(part, field.name) != field.default:
            yield replace(part, **{field.name: field.default})
