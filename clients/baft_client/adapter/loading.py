"""In-place loading of a checkpoint into the memory of `Source` objects."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeAlias

from baft_client.restore.checkpoint_reader import SavedShards
from baft_client.restore.dedup_reader import DedupShardReader
from baft_client.restore.shard_reader import ShardReader
from baft_client.source import Source
from baftd.checkpoint.planning.reshard import ReadRequest, plan_reads
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.ranges import format_box
from baftd.errors import FormatError, ModelMismatch

__all__ = ["Put", "copy_tensor", "in_host_memory", "load_own_shard", "load_resharded", "read_aux_states"]


Put: TypeAlias = Callable[[int, int, Callable[[int], None]], None]
"""`put(address, nbytes, read)` fills a source at `address`. It calls `read(host_address)` to get the saved bytes."""


def in_host_memory(address: int, nbytes: int, read: Callable[[int], None]) -> None:
    """Implement `Put` for sources in host memory, which need no staging buffer."""
    read(address)


def load_own_shard(
    image: ShardReader | DedupShardReader,
    sources: Mapping[str, Source],
    put: Put = in_host_memory,
    *,
    allow_unexpected: bool = False,
) -> None:
    """Load and verify the shard that this rank saved.

    Args:
        image: Reader for the shard.
        sources: Row-major destination tensors, by stored name.
        put: Transfers the bytes to each source.
        allow_unexpected: Allow the shard to contain tensors that are not in `sources`.

    Raises:
        ModelMismatch: Tensors are missing or unexpected, or differ in shape, dtype or range. The message lists all of
            them, and nothing is written.
        VerificationFailed: The data does not match its digests.
    """
    saved = {name: entry for name, entry in image.entries.items() if name in sources or not allow_unexpected}
    check_entries_match({name: source.entry for name, source in sources.items()}, saved, image.step)
    copies = [(name, source.address, source.entry.nbytes) for name, source in sources.items() if source.entry.nbytes]
    if put is in_host_memory:
        image.copy_all(copies)
    else:
        for name, address, nbytes in copies:
            put(address, nbytes, partial(copy_tensor, image, name, nbytes))
    image.verify_rest()


def copy_tensor(image: ShardReader | DedupShardReader, name: str, nbytes: int, address: int) -> None:
    """Copy and verify one saved tensor. Raises the same errors as `ShardReader.copy_into`."""
    image.copy_into(name, address, nbytes)


def load_resharded(shards: SavedShards, sources: Sequence[Source], rank: int, put: Put = in_host_memory) -> None:
    """Assemble each row-major source from the shards of all ranks. `put` transfers the bytes to each source.

    Raises:
        LayoutError: The checkpoint does not cover the sources. The message lists all gaps, and nothing is written.
        VerificationFailed: A chunk does not match its digest.
    """
    wanted: list[ReadRequest] = []
    addresses: list[int] = []
    for source in sources:
        entry, address = source.entry, source.address
        global_shape = entry.shape if entry.global_shape is None else entry.global_shape
        for request in ReadRequest.of(entry.name, entry.dtype, global_shape, entry.ranges, source.itemsize):
            # A flattened range yields several boxes, which are consecutive in the source's memory.
            wanted.append(request)
            addresses.append(address)
            address += request.nbytes
    fills = plan_reads(shards.saved(), wanted, rank=rank)
    shards.prefetch(fills)
    for fill, address in zip(fills, addresses, strict=True):
        put(address, fill.request.nbytes, partial(shards.read, fill))


def read_aux_states(shards: SavedShards) -> dict[int, dict[str, Any]]:
    """Return the auxiliary state of every saving rank. Raises `FormatError` if one is not a dict."""
    states: dict[int, dict[str, Any]] = {}
    for rank in range(shards.world):
        states[rank] = shards.small(rank)
        if not isinstance(states[rank], dict):
            raise FormatError(f"the auxiliary state of rank {rank} is a {type(states[rank]).__name__}, not a dict.")
    return states


def check_entries_match(local: Mapping[str, TensorEntry], saved: Mapping[str, TensorEntry], step: int) -> None:
    """Raise `ModelMismatch` listing every tensor that is missing, unexpected, or differs in shape, dtype or range."""
    problems = [f"{name}: not in the checkpoint" for name in local if name not in saved]
    problems += [f"{name}: only in the checkpoint" for name in saved if name not in local]
    for name in (name for name in local if name in saved):
        here, there = local[name], saved[name]
        if there.shape != here.shape:
            problems.append(f"{name}: shape {here.shape} here, {there.shape} in the checkpoint")
        elif _format_part(here) != _format_part(there):
            problems.append(f"{name}: {_format_part(here)} here, {_format_part(there)} in the checkpoint")
        if there.dtype != here.dtype:
            problems.append(f"{name}: {here.dtype} here, {there.dtype} in the checkpoint")
    if problems:
        hint = "Start with the model that was saved, or use another job name for the new model."
        if any(entry.ranges is not None for entry in (*local.values(), *saved.values())):
            hint += " If only the sharding has changed, use resume(reshard=True)."
        raise ModelMismatch(
            f"the tensors do not match the checkpoint of step {step}: {'; '.join(problems)}.", hint=hint
        )


def _format_part(entry: TensorEntry) -> str:
    """Format the position of an entry within its global tensor."""
    if entry.ranges is None or entry.global_shape is None:
        return "a rank-local tensor"
    return f"part {format_box(entry.ranges)} of {entry.global_shape}"
