"""Reading of tensor ranges and byte items from the open shards of one checkpoint."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch.distributed.checkpoint.planner import LoadItemType, ReadItem

from baft_client.restore.checkpoint_reader import SavedShards
from baft_torch._util.dtypes import dtype_of
from baft_torch.integrations.dcp._format import read_aux_state
from baftd.checkpoint.health.equality import is_optimizer_state
from baftd.checkpoint.planning.reshard import Problem, ReadPlan, ReadRequest, find_reads
from baftd.formats.dcp_state import differing_values
from baftd.telemetry import get_logger
from baftd.text.display import join_limited

__all__ = ["OpenCheckpoint"]

_SAME_SIZE = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64, 16: torch.complex128}
"""For each element size, a dtype that NumPy supports."""


class OpenCheckpoint:
    """The shards of one step that this rank can read: its own, or those of all ranks."""

    def __init__(self, shards: SavedShards, job: str, rank: int, world: int) -> None:
        """Index the shards for `rank` of `world`. Raises `UsageError` if DCP did not write them."""
        self.step = shards.step
        self.has_all_shards = len(shards.ranks) == shards.world
        self._shards = shards
        # Where ranks saved different values under one name, each gets its own back, or all get the lowest rank's.
        self._preferred = rank if shards.world == world else 0
        what = f"step {self.step} of job {job}"
        aux = {each: read_aux_state(shards.small(each), what) for each in shards.ranks}
        self.metadata_parts: list[Mapping[str, Any]] = [each["metadata"] for each in aux.values() if each["metadata"]]
        """The stored metadata in these shards."""
        self._bytes: dict[str, bytes] = {}
        for each in (*reversed(shards.ranks), self._preferred):
            self._bytes.update(aux[each]["bytes"])
        self._tensors = shards.saved(compare=False)
        self._compared = shards.saved()
        self._same_world = shards.world == world
        differing = [] if self._same_world or rank else differing_values(each["bytes"] for each in aux.values())
        if names := list(filter(is_optimizer_state, differing)):
            note = f"these values differ between the saved ranks, so the lowest rank's are used: {join_limited(names)}"
            get_logger("torch").bind(job=job, rank=rank).warning("reshard", step=self.step, reason=note)

    def locate(self, items: Sequence[ReadItem]) -> tuple[list[ReadPlan | bytes | None], list[Problem]]:
        """Return the source of each item, and the problems of those that these shards lack.

        A source is None if the item has no elements or a problem.
        """
        found = [self._locate(item) for item in items]
        problems = [each for each in found if isinstance(each, Problem)]
        return [None if isinstance(each, Problem) else each for each in found], problems

    def _locate(self, item: ReadItem) -> ReadPlan | bytes | Problem | None:
        name = item.storage_index.fqn
        if item.type is LoadItemType.BYTE_IO:
            return self._bytes[name] if name in self._bytes else Problem(name, None, "", "no rank saved its bytes")
        if 0 in item.lengths:
            return None
        saved = self._tensors.look_up_type(name)
        if isinstance(saved, Problem):
            return saved
        box = tuple((start, start + size) for start, size in zip(item.storage_offsets, item.lengths, strict=True))
        request = ReadRequest(name, saved.dtype, saved.shape, box, saved.itemsize)
        if self._same_world and (own := find_reads(self._tensors, [replace(request, from_rank=self._preferred)])[0]):
            return own[0]
        # Plain tensors are volatile. Outside the optimizer, any replica will do, as with DCP's own storage.
        may_differ = self._tensors.holders(name)[0].entry.kind == "volatile" and not is_optimizer_state(name)
        plans, problems = find_reads(self._tensors if may_differ else self._compared, [request], rank=self._preferred)
        return problems[0] if problems else plans[0]

    def prefetch(self, sources: Sequence[ReadPlan | bytes | None]) -> None:
        """Announce the remaining reads. See `SavedShards.prefetch`."""
        self._shards.prefetch(source for source in sources if isinstance(source, ReadPlan))

    def read(self, plan: ReadPlan, target: torch.Tensor) -> None:
        """Copy a range into `target`, converting it to the target's dtype and device."""
        dtype = dtype_of(plan.request.dtype)
        assert dtype is not None  # decoding the metadata has checked it
        in_place = (
            type(target) is torch.Tensor
            and (target.device.type, target.dtype) == ("cpu", dtype)
            and not (target.is_conj() or target.is_neg() or 0 in target.stride())
        )
        buffer = target if in_place else torch.empty(target.shape, dtype=dtype, device="cpu")
        self._shards.read_array(plan, buffer.view(_SAME_SIZE[dtype.itemsize]).numpy())
        if in_place:
            torch.autograd.graph.increment_version(target)
        else:
            target.copy_(buffer)
