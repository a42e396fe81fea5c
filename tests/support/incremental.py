"""A model of byte tensors that tests change at random and save as incremental shards."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.storage.base.interface import BufferSink, CommitRequest, IncrementalOptions, Tier
from tests.support.images import PLAN, Slot, make_slot, token

ROW = 256


def read_back(tier: Tier, checkpoint: CheckpointId, job: str = "gpt") -> bytes:
    """Return the shard of rank 0."""
    found = tier.describe(job, checkpoint)
    assert found is not None
    assert found.state == "complete", found
    data = bytearray(found.parts[0].nbytes)
    tier.fetch(job, checkpoint, 0, BufferSink(memoryview(data)))
    return bytes(data)


class Model:
    """The state of the single rank of job "gpt". `sizes` maps tensor names to bytes."""

    def __init__(self, directory: Path, *, seed: int = 0, **sizes: int) -> None:
        self._directory = directory
        self._rng = random.Random(seed)
        self.tensors = {name: bytearray(self._rng.randbytes(size)) for name, size in sizes.items()}
        self.epoch, self.step = 1, 0
        self.saved: dict[CheckpointId, bytes] = {}
        """The serialized shard of each checkpoint that should exist."""
        self.warnings: list[str] = []

    def replace(self, name: str) -> None:
        """Change all of a tensor."""
        self.tensors[name] = bytearray(self._rng.randbytes(len(self.tensors[name])))

    def touch_rows(self, name: str, fraction: float, row: int = ROW) -> None:
        """Change a random `fraction` of a tensor's rows of `row` bytes."""
        tensor = self.tensors[name]
        rows = len(tensor) // row
        for number in self._rng.sample(range(rows), min(1000, round(fraction * rows))):
            tensor[number * row : (number + 1) * row] = self._rng.randbytes(row)

    def next_slot(self, small: bytes = b"small state") -> Slot:
        """Serialize the tensors as the next step."""
        self.step += 1
        entries = [TensorEntry(name, "U8", (len(data),), len(data)) for name, data in self.tensors.items()]
        contents = {name: bytes(data) for name, data in self.tensors.items()}
        return make_slot(
            self._directory, step=self.step, by=token(self.epoch), entries=entries, contents=contents, small=small
        )

    def options(self, **fields: Any) -> IncrementalOptions:
        """Return write options that collect warnings."""
        return IncrementalOptions(warn=self.warnings.append, **fields)

    def save(
        self,
        tier: Tier,
        *,
        incremental: bool = True,
        small: bytes = b"small state",
        progress: Callable[[int], None] | None = None,
        **options: Any,
    ) -> int:
        """Write and commit the next step, and return the bytes written."""
        slot = self.next_slot(small)
        written = self.store(tier, slot, self.options(**options) if incremental else None, progress)
        slot.path.unlink()
        return written

    def store(
        self, tier: Tier, slot: Slot, options: IncrementalOptions | None, progress: Callable[[int], None] | None = None
    ) -> int:
        """Write and commit `slot`, and return the bytes written."""
        record = slot.write(tier, "gpt", incremental=options, progress=progress)
        tier.commit(
            CommitRequest(
                "gpt", slot.checkpoint, [record], plan_digest=PLAN, token=slot.token, updates=slot.updates, world=1
            )
        )
        self.saved[slot.checkpoint] = slot.image
        return record.nbytes if record.written is None else record.written

    def delete(self, tier: Tier, step: int) -> None:
        """Delete the checkpoint of `step`."""
        (checkpoint,) = (checkpoint for checkpoint in self.saved if checkpoint.step == step)
        tier.delete("gpt", checkpoint)
        del self.saved[checkpoint]

    def check(self, tier: Tier) -> None:
        """Assert that every saved checkpoint reads back exactly."""
        assert [one for one, image in self.saved.items() if read_back(tier, one) != image] == []
