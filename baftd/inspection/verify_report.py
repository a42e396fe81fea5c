"""Verify durable checkpoints, and build the report of `baftd verify`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from baftd.errors import Degraded
from baftd.storage.base.damage import is_damage
from baftd.storage.base.interface import Cancel, DurableCheckpoint, Tier, VerifyResult
from baftd.wire.messages import VerifyReply

__all__ = ["Finding", "build_report", "bytes_to_verify", "durable_findings", "verify_durable"]


@dataclass(frozen=True)
class Finding:
    """One line of the report. `rank` and `tier` identify the source that it is about, if there is one."""

    verdict: Literal["ok", "BAD", "unavailable", "away", "note"]
    text: str
    rank: int | None = None
    tier: str = ""

    @classmethod
    def of_error(cls, where: str, error: Exception, rank: int, tier: str) -> Finding:
        """Describe a source whose verification raised `error`."""
        return cls("BAD" if is_damage(error) else "unavailable", f"{where} {error}", rank, tier)


def build_report(findings: Sequence[Finding], durable_problem: str = "") -> VerifyReply:
    """Build a reply. An unavailable durable file also sets `durable_problem`, which `--json` shows."""
    unavailable = [one for one in findings if one.verdict == "unavailable"]
    return VerifyReply(
        ok=all(one.verdict != "BAD" for one in findings),
        lines=[f"{one.verdict:<5} {one.text}"[:4000] for one in findings],
        durable_problem=(durable_problem or next((one.text for one in unavailable if one.tier == "durable"), ""))[
            :4000
        ],
        unavailable=len(unavailable),
    )


def bytes_to_verify(found: DurableCheckpoint | None) -> int:
    """Return the number of bytes that `verify_durable` reads."""
    return sum(part.nbytes for part in found.parts) if found is not None and found.state != "incomplete" else 0


def verify_durable(
    tier: Tier, found: DurableCheckpoint, *, cancel: Cancel | None = None, progress: Callable[[int], None] | None = None
) -> list[VerifyResult]:
    """Verify a durable checkpoint. Return nothing if it is still being written or was removed meanwhile.

    Raises `Degraded` if it is canceled or the whole tier is unreadable.
    """
    if found.state == "incomplete":
        return []
    try:
        results = list(tier.verify(found.job, found.checkpoint, cancel=cancel, progress=progress))
    except Degraded as error:
        if cancel is not None and cancel.is_set():
            raise
        results = [VerifyResult(False, error.message, unavailable=True)]
    if all(result.ok for result in results):
        return results
    now = tier.describe(found.job, found.checkpoint)
    return results if now is not None and now.state != "incomplete" else []


def durable_findings(found: DurableCheckpoint, results: Sequence[VerifyResult]) -> list[Finding]:
    """Return a finding for each result, and for each shard on another node's disk."""
    where = f"{found.checkpoint} durable"
    findings = [
        Finding(
            "ok" if one.ok else "unavailable" if one.unavailable else "BAD", f"{where} {one.text}", one.rank, "durable"
        )
        for one in results
    ]
    for rank, node in found.elsewhere:
        text = f"{where} rank {rank}: not read: it is stored on node {node}; run `baftd verify` there"
        findings.append(Finding("away", text))
    return findings
