"""The query with which a new job finds out whether its checkpoints can become durable."""

from __future__ import annotations

from baftd.wire.messages.common import Message, Text


class CheckDurable(Message, tag="check_durable"):
    """Ask whether the durable tier is writable, and large enough for the trainer's job. Reply: `DurableChecked`."""


class DurableChecked(Message, tag="durable_checked"):
    """Reply to `CheckDurable`."""

    problem: Text = ""
    """A lasting problem and the next step. Empty if there is none, or if the tier has not answered."""
    is_local: bool = False
    """Whether other nodes may not have it."""
