"""Render the result of `baftd plan --onto FILE`: the reads of a restore onto a different layout."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from baftd.capacity.reshard import Restore
from baftd.cli.common.render import say
from baftd.display import format_bytes

__all__ = ["restore_document", "said_restore"]

_OWN_SHOWN = 3


def said_restore(restore: Restore) -> None:
    """Print the estimate as text."""
    count = f"{restore.sources.least}-{restore.sources.most}"
    if restore.sources.least == restore.sources.most:
        count = str(restore.sources.most)
    shards = f"{count} shard{'s' * (restore.sources.most != 1)} of up to {format_bytes(restore.whole.most)} in total"
    say(f"restore onto {restore.words}:")
    say(f"  each of {restore.ranks} ranks reads {restore.read} from {shards}")
    say(f"  all ranks together read {restore.given} of each shard")
    if restore.own:
        more = f" and {len(restore.own) - _OWN_SHOWN} more" if len(restore.own) > _OWN_SHOWN else ""
        named = ", ".join(restore.own[:_OWN_SHOWN]) + more
        say(f"  rank-local tensors, restorable only if identical on all ranks that saved them: {named}")


def restore_document(restore: Restore) -> dict[str, Any]:
    """Return the estimate as JSON values."""
    return {"onto": restore.words, **{key: value for key, value in asdict(restore).items() if key != "words"}}
