"""Node IDs and reply accessors shared by the coordinator tests."""

from __future__ import annotations

from baftd.checkpoint.model.ids import next_incarnation
from baftd.checkpoint.model.records import Effects
from baftd.checkpoint.model.reports import CoordinatorReply, Verdict

NODE = next_incarnation(None, 7)
STORE = next_incarnation(None, 1)


def verdict(effects: Effects[object]) -> Verdict:
    return next(action.verdict for action in effects.actions if isinstance(action, CoordinatorReply))
