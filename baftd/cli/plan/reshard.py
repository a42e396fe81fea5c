"""Render the result of `baftd plan --onto FILE`: the reads of a restore onto a different layout."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from baftd.cli.common.render import print_line
from baftd.text.display import format_bytes
from baftd.tools.plan.reshard import ReshardEstimate

__all__ = ["print_restore", "restore_document"]

_MAX_LISTED_TENSORS = 3


def print_restore(restore: ReshardEstimate) -> None:
    """Print the estimate as text."""
    count = f"{restore.sources.least}-{restore.sources.most}"
    if restore.sources.least == restore.sources.most:
        count = str(restore.sources.most)
    shards = f"{count} shard{'s' * (restore.sources.most != 1)} of up to {format_bytes(restore.whole.most)} in total"
    print_line(f"restore onto {restore.words}:")
    print_line(f"  each of {restore.ranks} ranks reads {restore.read} from {shards}")
    print_line(f"  all ranks together read {restore.given} of each shard")
    if restore.own:
        more = f" and {len(restore.own) - _MAX_LISTED_TENSORS} more" if len(restore.own) > _MAX_LISTED_TENSORS else ""
        named = ", ".join(restore.own[:_MAX_LISTED_TENSORS]) + more
        print_line(f"  rank-local tensors, restorable only if identical on all ranks that saved them: {named}")


def restore_document(restore: ReshardEstimate) -> dict[str, Any]:
    """Return the estimate as JSON values."""
    return {"onto": restore.words, **{key: value for key, value in asdict(restore).items() if key != "words"}}
