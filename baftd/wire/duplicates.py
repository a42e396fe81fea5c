"""Recognize the messages that a trainer sends again after a reconnect, so that each takes effect once.

A trainer cannot know what arrived before its connection broke. It repeats every unanswered request under the same ID,
and its one-way messages since the last commit. This module does no I/O.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import xxhash

from baftd.wire import codec
from baftd.wire.messages import Declared, Hello, Progress, Reply, Request, ResumePlan, ResumeProgress, Timings
from baftd.wire.messages.shard_list import ShardList

MAX_REMEMBERED = 128
"""Limit for requests, and for one-way messages. A trainer repeats at most 64 of the latter."""

_PERISHABLE = (Declared, ResumePlan, ShardList)
"""Replies with grants and slots, which may be outdated by the time of a repeat. Their handlers answer it again."""


@dataclass
class _Call:
    digest: bytes
    waiting: set[bytes] = field(default_factory=set)
    """The connections on which the request has arrived."""
    reply: Reply | None = None


class DuplicateFilter:
    """The recent messages of one trainer, on all of its connections."""

    def __init__(self) -> None:
        self._calls: dict[int, _Call] = {}
        self._notifications: dict[bytes, bytes] = {}
        """Digest of a one-way message -> the connection on which it last arrived."""

    def on_hello(self, hello: Hello) -> None:
        """Forget an earlier session of the same process. Within a session, IDs only grow."""
        if any(id > hello.id for id in self._calls):
            self._calls.clear()
            self._notifications.clear()

    def admit(self, connection: bytes, message: Request) -> tuple[bool, Reply | None]:
        """Return whether `message` must be handled and, if it has been answered before, the reply to repeat."""
        if isinstance(message, Hello | Timings):  # never repeated
            return True, None
        digest = xxhash.xxh3_128_digest(codec.encode(message))
        if not message.id:
            is_new = self._notifications.get(digest, connection) == connection
            _remember(self._notifications, digest, connection)
            return is_new, None
        call = self._calls.get(message.id)
        if call is None or call.digest != digest or isinstance(call.reply, _PERISHABLE):
            _remember(self._calls, message.id, _Call(digest, {connection}))
            return True, None
        call.waiting.add(connection)
        return False, call.reply

    def route(self, connection: bytes, reply: Reply) -> set[bytes]:
        """Record a reply that is addressed to `connection`, and return the connections that must get it instead.

        A new connection gets it only once the request has arrived there too, or it would be answered twice.
        """
        call = self._calls.get(reply.id)
        if call is None or call.reply is not None:
            return {connection}
        if not isinstance(reply, Progress | ResumeProgress):
            call.reply = reply
        return call.waiting


def _remember(recent: dict[Any, Any], key: object, value: object) -> None:
    recent.pop(key, None)
    recent[key] = value
    if len(recent) > MAX_REMEMBERED:
        del recent[next(iter(recent))]
