"""`baftd plan --onto FILE`: what each rank of another layout would read out of the shards that are saved."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from baftd.capacity.reshard import Restore
from baftd.cli.common.render import say
from baftd.display import format_bytes

__all__ = ["restore_document", "said_restore"]

_OWN_SHOWN = 3


def said_restore(restore: Restore) -> None:
    """Print it for people."""
    many = f"{restore.sources.least}-{restore.sources.most}"
    if restore.sources.least == restore.sources.most:
        many = str(restore.sources.most)
    shards = f"{many} shard{'s' * (restore.sources.most != 1)} of up to {format_bytes(restore.whole.most)} together"
    say(f"a restore onto {restore.words}:")
    say(f"  each of {restore.ranks} ranks reads {restore.read}, out of {shards}")
    say(f"  of each shard {restore.given} are read, by all ranks together")
    if restore.own:
        more = f" and {len(restore.own) - _OWN_SHOWN} more" if len(restore.own) > _OWN_SHOWN else ""
        named = ", ".join(restore.own[:_OWN_SHOWN]) + more
        say(f"  only where all ranks that have one of their own have the same bytes: {named}")


def restore_document(restore: Restore) -> dict[str, Any]:
    """The same as a document."""
    return {"onto": restore.words, **{key: value for key, value in asdict(restore).items() if key != "words"}}
