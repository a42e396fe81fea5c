"""Verify durable checkpoints, and format the lines of `baftd verify`."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from baftd.storage.base.interface import Cancel, DurableCheckpoint, Tier, VerifyResult

__all__ = ["bytes_to_verify", "durable_lines", "verify_durable"]


def bytes_to_verify(found: DurableCheckpoint | None) -> int:
    """Return the number of bytes that `verify_durable` reads."""
    return sum(part.nbytes for part in found.parts) if found is not None and found.state != "incomplete" else 0


def verify_durable(
    tier: Tier, found: DurableCheckpoint, *, cancel: Cancel | None = None, progress: Callable[[int], None] | None = None
) -> list[VerifyResult]:
    """Verify a durable checkpoint. Return nothing if it is still being written or was removed meanwhile."""
    if found.state == "incomplete":
        return []
    results = list(tier.verify(found.job, found.checkpoint, cancel=cancel, progress=progress))
    if all(result.ok for result in results):
        return results
    now = tier.describe(found.job, found.checkpoint)
    return results if now is not None and now.state != "incomplete" else []


def durable_lines(found: DurableCheckpoint, results: Sequence[VerifyResult]) -> list[tuple[bool, str]]:
    """Return (is intact, report line) for each result, and for each shard on another node's disk."""
    lines = [(one.ok, f"{'ok   ' if one.ok else 'BAD  '} {found.checkpoint} durable {one.text}") for one in results]
    for rank, node in found.elsewhere:
        text = f"rank {rank}: not read: it is stored on node {node}; run `baftd verify` there"
        lines.append((True, f"away  {found.checkpoint} durable {text}"))
    return lines
