"""Definitions shared by all messages: the head, field limits and the fencing token."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from baftd.limits import LARGEST
from baftd.protocol import PROTOCOL

__all__ = [
    "Count",
    "Digest",
    "Epoch",
    "Incarnation",
    "Job",
    "Message",
    "Name",
    "Nanoseconds",
    "Rank",
    "Text",
    "Tier",
    "WireToken",
    "World",
]

Count = Annotated[int, Meta(ge=0, le=LARGEST)]
Nanoseconds = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
"""A CLOCK_MONOTONIC time, which no longer fits in a `Count` after 104 days of uptime."""
Epoch = Annotated[int, Meta(ge=1, le=LARGEST)]
Rank = Annotated[int, Meta(ge=0, lt=1 << 20)]
World = Annotated[int, Meta(ge=1, le=1 << 20)]
Text = Annotated[str, Meta(max_length=4096)]
Name = Annotated[str, Meta(min_length=1, max_length=1024)]
Job = Annotated[str, Meta(min_length=1, max_length=64)]
Incarnation = Annotated[str, Meta(pattern="^[0-9a-f]{32}$")]
Digest = Annotated[bytes, Meta(min_length=16, max_length=16)]
Tier = Literal["memory", "peer", "durable"]


class WireToken(Struct, frozen=True):
    """The fencing token of an attempt: its epoch and its attempt ID (`incarnation`)."""

    epoch: Epoch
    incarnation: Incarnation


class Message(Struct, tag_field="type", kw_only=True):
    """Common part of all messages."""

    protocol: int = PROTOCOL
    id: Count = 0
