"""The backend-independent part of checkpoint verification: iterate over the shards and report the results."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from baftd.checkpoint.serialization.header import parse_shard_header
from baftd.errors import BaftError, FormatError
from baftd.storage.base.damage import is_damage
from baftd.storage.base.interface import ChunkTable, DurableCheckpoint, ShardRecord, VerifyResult
from baftd.storage.base.manifests import ShardManifest
from baftd.storage.base.relocated import check_verifiable

__all__ = ["describe_damage", "failed_result", "shard_result", "verify_checkpoint"]

_Progress = Callable[[int], None]


def verify_checkpoint(
    found: DurableCheckpoint | None,
    path: str,
    verify_shard: Callable[[ShardRecord, _Progress | None], VerifyResult],
    progress: _Progress | None,
) -> list[VerifyResult]:
    """Run `verify_shard` on the shards of the checkpoint at `path`.

    `progress` receives the number of bytes read across all shards.
    """
    if found is None:
        return [VerifyResult(False, f"{path}: no such checkpoint.")]
    check_verifiable(found)
    lines = []
    if found.state != "complete":
        text = f"{found.path} is {found.state}: {found.reason}"
        lines.append(VerifyResult(False, text, unavailable=found.state == "unavailable"))
    done = 0
    for record in found.parts:
        on_progress = (lambda read, base=done: progress(base + read)) if progress is not None else None
        lines.append(verify_shard(record, on_progress))
        done += record.nbytes
    return lines


def failed_result(what: str, record: ShardRecord, error: BaftError | OSError) -> VerifyResult:
    """Build the result for a shard whose verification raised `error`."""
    reason = error.message if isinstance(error, BaftError) else error.strerror
    return VerifyResult(False, f"{what}: {reason}", record.rank, nbytes=record.nbytes, unavailable=not is_damage(error))


def describe_damage(what: str, table: ChunkTable, number: int) -> str:
    """Format a message about a damaged chunk of the shard `what`."""
    offset, size = table[number]
    return f"{what}: chunk {number} of {len(table)} (bytes {offset} to {offset + size}) does not match its digest"


def shard_result(what: str, manifest: ShardManifest, bad: Sequence[int], header: Callable[[], bytes]) -> VerifyResult:
    """Build the verification result for a shard with the damaged chunks `bad`. `header` reads the shard's header."""
    rank, nbytes = manifest.rank, manifest.nbytes
    if not bad:
        return VerifyResult(True, f"{what}: {nbytes} bytes verified", rank, nbytes=nbytes)
    chunks = manifest.chunks()
    more = f" and {len(bad) - 1} more chunks" if len(bad) > 1 else ""
    text = f"{describe_damage(what, chunks, bad[0])}{more}; {_format_affected_tensors(header, chunks, bad)}"
    return VerifyResult(False, text, rank, chunk=bad[0], nbytes=nbytes)


def _format_affected_tensors(header: Callable[[], bytes], chunks: ChunkTable, bad: Sequence[int]) -> str:
    """List the tensors that overlap the damaged chunks."""
    try:
        image = parse_shard_header(header())
    except FormatError as error:
        return f"its header cannot be read either ({error.message})"
    spans = [(place.offset, place.offset + place.nbytes, place.stored_name) for place in image.placements]
    spans += [(0, image.data_offset, "the header"), (image.aux_offset, image.length, "the auxiliary state")]
    affected = [
        name
        for start, end, name in sorted(spans)
        if any(chunks[number][0] < end and sum(chunks[number]) > start for number in bad)
    ]
    return "affected: " + ", ".join(affected[:5]) + (f" and {len(affected) - 5} more" if len(affected) > 5 else "")
