"""Test bulk transfers over TLS, and that only the two authenticated nodes can take part."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from baftd.errors import Degraded, ProtocolError, Unreachable, VerificationFailed
from baftd.peers import tls
from baftd.peers.certificate import make_certificate
from baftd.peers.fetch import fetch
from baftd.peers.server import MAX_PENDING
from scripts.harness.daemon import wait_until
from tests.support.bulk import SHORT_TIMEOUTS, FaultyProxy, Offering, Shard, offering, shard
from tests.support.images import IMAGE_OFFSET

MIB = 1 << 20


@pytest.fixture
def one(shm_path: Path) -> Iterator[Shard]:
    with shard(shm_path, large=5 * MIB) as made:
        yield made


@pytest.fixture
def offer(one: Shard) -> Iterator[Offering]:
    with offering(one, encrypted=True) as made:
        yield made


def test_nothing_of_a_shard_is_seen_on_the_wire(one: Shard, offer: Offering) -> None:
    with FaultyProxy(offer.server.address, keep=True) as wire:
        peer = offer.peer(wire=wire)
        fetch(peer, one.missing(), one.part)
    assert one.arrived
    assert offer.ended.get(timeout=5) == ""
    assert len(wire.downstream) > one.slot.length
    assert one.slot.image[:4096].strip(b"\0 ")[:64] not in wire.downstream
    assert peer.ticket not in wire.upstream


def test_several_connections_and_broken_ones(shm_path: Path) -> None:
    with shard(shm_path, large=40 * MIB) as one, offering(one, encrypted=True) as offer:
        with FaultyProxy(offer.server.address, cuts=[0, 100, 3000, 5 * MIB, 7 * MIB + 1]) as wire:
            fetch(offer.peer(wire=wire), one.missing(), one.part)
        assert one.arrived
        assert wire.connections >= 6


def test_a_flipped_bit_ends_the_connection_and_not_the_fetch(one: Shard, offer: Offering) -> None:
    with FaultyProxy(offer.server.address, flip=2 * MIB) as wire:
        fetch(offer.peer(wire=wire), one.missing(), one.part)
    assert one.arrived
    assert wire.connections == 2


def test_a_damaged_slot_is_an_error_here_too(one: Shard, offer: Offering) -> None:
    os.pwrite(one.source_fd, b"damage", IMAGE_OFFSET + one.missing().starts[1])
    with pytest.raises(VerificationFailed, match=r"rank 0, step 8.*chunk 1 of"):
        fetch(offer.peer(), one.missing(), one.part)
    assert "canceled the transfer" in offer.ended.get(timeout=5)


def test_a_side_that_says_nothing_is_named(one: Shard, offer: Offering) -> None:
    with (
        FaultyProxy(offer.server.address, freeze=3 * MIB) as wire,
        pytest.raises(Unreachable, match=r"node-b .* (made no progress for|transferred 0)"),
    ):
        fetch(offer.peer(wire=wire), one.missing(), one.part, timeouts=SHORT_TIMEOUTS)


# ------------------------------------------------------------------ who is not the one


def test_a_stolen_ticket_is_of_no_use_to_another_node(one: Shard, offer: Offering) -> None:
    """It has a certificate that is believed, and an offer of its own."""
    thief = make_certificate()
    stolen = offer.ticket()
    offer.ticket("node-c", thief)
    peer = replace(offer.peer(ticket=stolen), tls=tls.context(thief, [offer.server.public], server=False))
    with pytest.raises(Unreachable, match="does not recognize the ticket"):
        fetch(peer, one.missing(), one.part)
    fetch(offer.peer(ticket=stolen), one.missing(), one.part)
    assert one.arrived
    assert offer.server.counters["bulk_refused"] == 1


def test_an_unknown_certificate_is_refused(one: Shard, offer: Offering) -> None:
    stranger = make_certificate()
    peer = replace(offer.peer(), tls=tls.context(stranger, [offer.server.public], server=False))
    with pytest.raises(Unreachable, match="does not trust this daemon's certificate"):
        fetch(peer, one.missing(), one.part)
    wait_until(lambda: offer.server.counters["bulk_refused"], "it was counted", timeout=5)


def test_another_daemon_at_that_address_is_noticed(one: Shard, offer: Offering) -> None:
    assert offer.own is not None
    other = make_certificate()
    peer = replace(offer.peer(), tls=tls.context(offer.own, [other.public], server=False))
    with pytest.raises(Unreachable, match="presented a different certificate than it announced"):
        fetch(peer, one.missing(), one.part)


def test_a_certificate_with_the_name_of_another_keeps_it_out_of_nothing(
    one: Shard, offer: Offering, monkeypatch: pytest.MonkeyPatch
) -> None:
    """OpenSSL looks certificates up by their names, which anybody may choose."""
    monkeypatch.setattr("secrets.token_hex", lambda nbytes: "ab" * nbytes)
    offer.own, *others = [make_certificate() for _ in range(3)]
    offer.ticket("node-c", others[0])
    peer = offer.peer()
    offer.ticket("node-d", others[1])
    fetch(peer, one.missing(), one.part)
    assert one.arrived


def test_a_certificate_that_is_none_spoils_nothing(one: Shard, offer: Offering) -> None:
    nonsense = replace(make_certificate(), public=b"\x30\x82nonsense")
    with pytest.raises(ProtocolError, match="node node-c"):
        offer.ticket("node-c", nonsense)
    fetch(offer.peer(), one.missing(), one.part)
    assert one.arrived


def test_one_side_encrypts_and_the_other_does_not(one: Shard, offer: Offering) -> None:
    with pytest.raises(Unreachable, match=r"accepts only encrypted connections.*Set bulk_tls"):
        fetch(replace(offer.peer(), tls=None), one.missing(), one.part)
    assert offer.server.counters["bulk_refused"] == 1
    with pytest.raises(Degraded, match=r"this node encrypts .* and node-c does not"):
        offer.server.offer(one.source, offer.ended.put, to="node-c")
    with offering(one) as clear:
        with pytest.raises(Unreachable, match=r"does not accept encrypted connections: bulk_tls"):
            fetch(replace(clear.peer(), tls=offer.peer().tls), one.missing(), one.part)
        with pytest.raises(Degraded, match=r"node-c encrypts .* and this node does not"):
            clear.ticket("node-c", make_certificate())


def test_half_a_greeting_keeps_nobody_out(one: Shard, offer: Offering) -> None:
    host, port = offer.server.address.split(":")
    lines = [socket.create_connection((host, int(port)), timeout=10) for _ in range(MAX_PENDING + 8)]
    try:
        for number, line in enumerate(lines):
            line.sendall((b"\x16\x03\x01\x02\x00\x01", b"\x16", b"\x16\x03\x01\x00\x05nonse")[number % 3])
        fetch(offer.peer(), one.missing(), one.part)
        assert one.arrived
    finally:
        for line in lines:
            line.close()


# ------------------------------------------------------------------ the certificate


def test_a_certificate_is_on_no_disk_and_not_in_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")  # It needs no program.
    made = make_certificate()
    assert "PRIVATE" not in repr(made)
    assert b"PRIVATE KEY" in made.secret
