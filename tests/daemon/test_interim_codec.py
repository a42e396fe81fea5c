"""The items that interim coordinators exchange are a wire format."""

from __future__ import annotations

import typing

import msgpack
import pytest

from baftd.checkpoint.commit.events import CoordinatorEvent
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.reports import ShardReport
from baftd.checkpoint.model.view import JobView
from baftd.coordination.calls import Call, Finish, WantDurable
from baftd.daemon.interim import codec
from baftd.errors import ProtocolError

TOKEN = FencingToken(3, "a" * 32)


def test_every_call_and_event_has_a_tag() -> None:
    assert {*typing.get_args(Call), *typing.get_args(CoordinatorEvent)} <= set(codec._TAGS)


def test_encoding() -> None:
    fields = {"token": {"epoch": 3, "incarnation": "a" * 32}, "step": 7}
    assert msgpack.unpackb(codec.encode(WantDurable(TOKEN, 7))) == ["want_durable", {**fields, "replace": False}]
    newer = msgpack.packb(["want_durable", {**fields, "added_later": 1}])
    assert codec.decode(newer, Call) == WantDurable(TOKEN, 7)


def test_report_keeps_the_digests_that_are_compared() -> None:
    shard = ShardMetadata(TOKEN, 0, 2, 7, 7, b"tree", b"root", 1, digests=b"chunks", replicas=((b"ranges", b"sum"),))
    report = ShardReport("store", "node", "1" * 32, shard, "memory", 7, (7,))
    sent = codec.decode(codec.encode(report), Call).shard
    assert (sent.root_digest, sent.tree_digest, sent.replicas, sent.digests) == (b"root", b"tree", shard.replicas, b"")


@pytest.mark.parametrize(
    "data", [b"", msgpack.packb(["unknown", {}]), msgpack.packb(["view", {}]), codec.encode(Finish(TOKEN, 0, 1))]
)
def test_malformed_item(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        codec.decode(data, JobView)
