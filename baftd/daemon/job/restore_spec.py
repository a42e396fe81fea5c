"""What a restore is asked to do, by the ranks of an attempt or by an operator."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from baftd.checkpoint.model.launch import Launch


@dataclass(frozen=True)
class RestoreSpec:
    """The arguments of a restore. The defaults select the newest checkpoint of any world size."""

    attempt_id: str = ""
    world: int | None = None
    rank_nodes: Mapping[int, str] = field(default_factory=dict)
    """Rank -> its node, whose memory is the preferred source. Without ranks, shards stay where they are."""
    fresh: bool = False
    takeover: bool = False
    reshard: bool = False
    launches: tuple[Launch, ...] = ()
    """The distinct ways in which the ranks were started, in rank order."""
    partially_loaded: bool = False
    """Some ranks already got their plan from a previous leader, so the others must resume from the same checkpoint."""
    step: int | None = None
    at_most: int | None = None
    epoch: int | None = None
    dry_run: bool = False

    @property
    def is_manual(self) -> bool:
        """Return True if no rank has started, as for `baftd restore` or a crash flush."""
        return not self.rank_nodes
