"""In-place loading of a checkpoint into the memory of `Source` objects."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypeAlias

from baft_client.restore.checkpoint_reader import SavedShards, split_aux_state
from baft_client.restore.dedup_reader import DedupShardReader
from baft_client.restore.shard_reader import ShardReader
from baft_client.source import Resumed, Source
from baftd.checkpoint.planning.reshard import ReadRequest, plan_reads
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.ranges import format_box, full_box
from baftd.errors import FormatError, ModelMismatch
from baftd.text.display import join_limited

__all__ = ["Put", "copy_tensor", "in_host_memory", "load_aux_state", "load_own_shard", "load_resharded", "load_shards",
           "read_aux_states"]  # fmt: skip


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


def load_resharded(
    shards: SavedShards,
    sources: Sequence[Source],
    rank: int,
    put: Put = in_host_memory,
    *,
    interchangeable: Iterable[str] = (),
    world: int | None = None,
) -> None:
    """Assemble each row-major source from the shards of all ranks. `put` transfers the bytes to each source.

    The replicas of the `interchangeable` tensors may differ, like the moving averages of data-parallel ranks. So
    may all replicas if the checkpoint has this run's `world` size and the ranges of this rank.

    Raises:
        LayoutError: The checkpoint does not cover the sources, or other replicas differ. Nothing is written.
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
    saved = shards.saved()
    own = set(map(_position, shards.entries(rank).values())) if shards.world == world else set()
    ranged = [source.entry for source in sources if source.entry.ranges is not None]
    unmoved = {entry.name for entry in ranged} if own.issuperset(map(_position, ranged)) else set()
    wanted = [replace(each, from_rank=rank) if each.name in unmoved else each for each in wanted]
    saved.select_replicas(set(interchangeable) - unmoved, rank)
    fills = plan_reads(saved, wanted, rank=rank)
    shards.prefetch(fills)
    for fill, address in zip(fills, addresses, strict=True):
        put(address, fill.request.nbytes, partial(shards.read, fill))


def load_shards(resumed: Resumed, sources: Sequence[Source], rank: int, world: int) -> None:
    """Fill row-major sources in host memory from a checkpoint of any layout. Other saved tensors are ignored.

    A source is read from this rank's shard if that has the same range, and is otherwise assembled from all shards.

    Raises:
        ModelMismatch: A source needs other ranges than this rank saved, and `reshard=True` was not passed.
        LayoutError, VerificationFailed: See `load_resharded`.
    """
    shards = resumed.shards
    image = shards.image(rank) if shards is not None and shards.world == world else resumed.image
    saved = {} if image is None else {_position(entry): name for name, entry in image.entries.items()}
    others = [source for source in sources if _position(source.entry) not in saved]
    if others and shards is None:
        names = list(dict.fromkeys(source.entry.name for source in others))
        raise ModelMismatch(
            f"the sharding of {join_limited(names, 20, ', ')} differs from the checkpoint of step {resumed.step}.",
            hint="Use the shardings that it was saved with, or pass reshard=True to resume().",
        )
    if image is not None:
        image.copy_all(
            (name, source.address, source.entry.nbytes)
            for source in sources
            if source.entry.nbytes and (name := saved.get(_position(source.entry))) is not None
        )
        if not others:
            image.verify_rest()
    if others and shards is not None:
        load_resharded(shards, others, rank)


def _position(entry: TensorEntry) -> tuple[object, ...]:
    """Identify the elements of an entry. A rank-local tensor equals a replica of a complete global tensor."""
    return entry.name, entry.dtype, entry.global_shape or entry.shape, entry.ranges or full_box(entry.shape)


def load_aux_state(
    resumed: Resumed, rank: int, world: int, groups: Sequence[str] = ()
) -> tuple[dict[str, Any], dict[str, Any], tuple[str, ...]]:
    """Read the auxiliary state, a dict, for a rank of this run.

    Args:
        resumed: The checkpoint.
        rank: This rank.
        world: The number of ranks in this run.
        groups: Items that are dicts, whose own items are carried separately.

    Returns:
        The state that this rank saved, or rank 0 if the world size has changed. The part of it that applies to this
        rank: all of it, or what was equal on all ranks. The names of the rest, such as "rng" or "<group>.<name>".
    """
    shards = resumed.shards
    if shards is None or shards.world == world:
        own: Any = resumed.image.small if resumed.image is not None else shards and shards.small(rank)
        if not isinstance(own, dict):
            raise FormatError(f"the auxiliary state of rank {rank} is a {type(own).__name__}, not a dict.")
        return own, own, ()
    states = read_aux_states(shards)
    return states[0], *split_aux_state(states, groups)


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
