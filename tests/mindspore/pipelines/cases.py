"""Draw a MindSpore data pipeline, a training loop and its failures from a seed."""

from __future__ import annotations

import random
from dataclasses import dataclass

EPOCHS = 3
SAMPLES = 24
BATCH = 4
PLACES = ("attribute", "class", "closure", "module", "array")
"""Where the script's code keeps a number."""
STATELESS = ("none", "plain")


@dataclass(frozen=True)
class Stage:
    """What a source, transform or collator adds to each sample."""

    kind: str = "none"
    place: str = "attribute"
    is_rare: bool = False
    """Whether only one of the samples changes and shows the state."""


@dataclass(frozen=True)
class Case:
    """One job. `build.py` and `job.py` give the values their meaning."""

    seed: int = 0
    loop: str = "batches"
    source: str = "indexed"
    order: str = "shuffled"
    order_place: str = "attribute"
    is_wrapped: bool = False
    workers: str = "none"
    loading: Stage = Stage()
    transform: Stage = Stage()
    collator: Stage = Stage()
    operations: tuple[str, ...] = ()
    change: str = "none"
    """What the script changes between two epochs."""
    keeps_iterator: bool = False
    failures: tuple[tuple[int, str], ...] = ()
    """The epoch of each failure, and its place in that epoch."""

    @property
    def stages(self) -> tuple[Stage, ...]:
        return self.loading, self.transform, self.collator

    @property
    def rereads(self) -> bool:
        """Return True if MindSpore reaches an epoch only by reading the earlier ones."""
        return "shuffle" in self.operations or "slow_recovery" in self.operations

    @property
    def is_stateless(self) -> bool:
        """Return True if loading neither stores anything nor draws random numbers."""
        has_plain_stages = all(stage.kind in STATELESS for stage in self.stages)
        return has_plain_stages and self.order in ("sequential", "shuffled") and "random_op" not in self.operations

    def failure_steps(self, steps: int) -> list[int]:
        """Return the steps after which a job of `steps` steps fails."""
        size = steps // EPOCHS
        batches = {"first": 1, "middle": size // 2, "late": size - 1, "last": size}
        return sorted({min(epoch * size + batches[place], steps - 1) for epoch, place in self.failures})


def draw_case(seed: int) -> Case:
    """Return the case of a seed. No two threads share state, so a run without baftd is repeatable."""
    generator = random.Random(seed)

    def pick(**weights: int) -> str:
        return generator.choices(list(weights), list(weights.values()))[0]

    def stage(**weights: int) -> Stage:
        return Stage(pick(**weights), generator.choice(PLACES), generator.random() < 0.3)

    loop = pick(batches=2, by_epoch=4, train=2, sink=2)
    source = pick(indexed=5, stream=3, slices=1, files=1)
    order = pick(sequential=1, shuffled=3)
    if source != "files" and generator.random() < (0.6 if source == "stream" else 0.2):
        order = pick(counted=2, drawn=1, pooled=1)
    workers = pick(none=6, processes=3, threads=1) if source == "indexed" else "none"
    loading = Stage()
    if source in ("indexed", "stream") and workers != "threads":
        loading = stage(plain=7, counter=2, cache=1, pool=1, own_rng=1, python_rng=0 if order == "drawn" else 2)
    chances = {"shuffle": 0.5 if loop == "by_epoch" else 0.15, "slow_recovery": 0.08, "repeat": 0.25}
    chances |= {"filter": 0.1, "random_op": 0.1}
    operations = tuple(name for name, chance in chances.items() if generator.random() < chance)
    change = "none"
    if loop == "by_epoch" and generator.random() < 0.75:  # in other loops, a change would race with prefetching
        of_source = PLACES if source in ("indexed", "stream") else ("data", "data")
        change = generator.choice([*of_source, "operation", "reseed"])
    transform = stage(none=9, plain=3, counter=1, pool=1, own_rng=1, numpy_rng=1)
    failures = [(generator.randrange(EPOCHS), pick(first=1, middle=1, late=2, last=2)) for _ in range(3)]
    return Case(
        seed=seed,
        loop=loop,
        source=source,
        order=order,
        order_place=generator.choice(PLACES),
        is_wrapped=generator.random() < 0.3,
        workers=workers,
        loading=loading,
        transform=Stage("numpy_rng") if change == "reseed" else transform,
        collator=stage(none=12, plain=2, packing=1, counter=1),
        operations=operations,
        change=change,
        keeps_iterator=loop == "by_epoch" and change == "none" and generator.random() < 0.5,
        failures=tuple(failures[: generator.randint(1, 3)]),
    )
