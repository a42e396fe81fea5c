"""Loading a checkpoint in place, into memory that sources point at."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeAlias

from baft_client.restore.checkpoint_reader import SavedShards
from baft_client.restore.dedup_reader import WholeImage
from baft_client.restore.shard_reader import RestoredImage
from baft_client.source import Source
from baftd.checkpoint.planning.reshard import Wanted, plan_reads
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.ranges import said
from baftd.errors import FormatError, ModelMismatch

__all__ = ["Put", "copy_tensor", "in_host_memory", "load_parts", "load_same", "smalls_of"]


Put: TypeAlias = Callable[[int, int, Callable[[int], None]], None]
"""`put(address, nbytes, read)` has `read(host address)` bring saved bytes to a source's address."""


def in_host_memory(address: int, nbytes: int, read: Callable[[int], None]) -> None:
    """The `Put` of sources that lie there: nothing is in between."""
    read(address)


def load_same(
    image: RestoredImage | WholeImage, sources: Mapping[str, Source], put: Put = in_host_memory, *, partly: bool = False
) -> None:
    """Copy what this very rank saved, and verify all of it.

    Args:
        image: of the step.
        sources: by stored name; row-major, and where their addresses say.
        put: how bytes come there.
        partly: the image may hold other tensors, too, which nobody takes.

    Raises:
        ModelMismatch: a tensor is missing, extra, reshaped, of another type or another part; all are named, and no byte
            is written.
        VerificationFailed: bytes are not what their digests say.
    """
    saved = {name: entry for name, entry in image.entries.items() if name in sources or not partly}
    check_same({name: source.entry for name, source in sources.items()}, saved, image.step)
    for name, source in sources.items():
        if nbytes := source.entry.nbytes:
            put(source.address, nbytes, partial(copy_tensor, image, name, nbytes))
    image.verify_rest()


def copy_tensor(image: RestoredImage | WholeImage, name: str, nbytes: int, address: int) -> None:
    """Copy and verify one saved tensor. Errors as `RestoredImage.copy_into`."""
    image.copy_into(name, address, nbytes)


def load_parts(shards: SavedShards, sources: Sequence[Source], rank: int, put: Put = in_host_memory) -> None:
    """Cut what each source holds out of what all ranks saved. The sources are row-major; `put` as for `load_same`.

    Raises:
        LayoutError: something was not saved, or not so; all of it is named, and no byte is written.
        VerificationFailed: a chunk is not what its digest says.
    """
    wanted: list[Wanted] = []
    addresses: list[int] = []
    for source in sources:
        entry, address = source.entry, source.address
        whole = entry.shape if entry.global_shape is None else entry.global_shape
        for one in Wanted.of(entry.name, entry.dtype, whole, entry.ranges, source.itemsize):
            # The boxes of one tensor follow each other in it: several there are only of a flattened range.
            wanted.append(one)
            addresses.append(address)
            address += one.nbytes
    for fill, address in zip(plan_reads(shards.saved(), wanted, rank=rank), addresses, strict=True):
        put(address, fill.wanted.nbytes, partial(shards.read, fill))


def smalls_of(shards: SavedShards) -> dict[int, dict[str, Any]]:
    """The small state of every rank that saved. Raises FormatError for one that is no dict."""
    smalls: dict[int, dict[str, Any]] = {}
    for rank in range(shards.world):
        smalls[rank] = shards.small(rank)
        if not isinstance(smalls[rank], dict):
            raise FormatError(f"the small state of rank {rank} is a {type(smalls[rank]).__name__}, not a dict.")
    return smalls


def check_same(mine: Mapping[str, TensorEntry], saved: Mapping[str, TensorEntry], step: int) -> None:
    """Raise ModelMismatch naming every tensor that is missing, extra, reshaped, of another type or another part."""
    problems = [f"{name}: not in the checkpoint" for name in mine if name not in saved]
    problems += [f"{name}: only in the checkpoint" for name in saved if name not in mine]
    for name in (name for name in mine if name in saved):
        here, there = mine[name], saved[name]
        if there.shape != here.shape:
            problems.append(f"{name}: shape {here.shape} here, {there.shape} in the checkpoint")
        elif _part(here) != _part(there):
            problems.append(f"{name}: {_part(here)} here, {_part(there)} in the checkpoint")
        if there.dtype != here.dtype:
            problems.append(f"{name}: {here.dtype} here, {there.dtype} in the checkpoint")
    if problems:
        hint = "Start with the model that was saved, or use another job name for the new model."
        if any(entry.ranges is not None for entry in (*mine.values(), *saved.values())):
            hint += " resume(reshard=True) cuts them anew where only the parts of the ranks are others."
        raise ModelMismatch(f"step {step} holds other tensors than these: {'; '.join(problems)}.", hint=hint)


def _part(entry: TensorEntry) -> str:
    """Which part of a whole an entry is, in words."""
    if entry.ranges is None or entry.global_shape is None:
        return "the rank's own"
    return f"part {said(entry.ranges)} of {entry.global_shape}"
