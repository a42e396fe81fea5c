"""Test the bulk server's handling of tickets, invalid clients and stalled receivers."""

from __future__ import annotations

import contextlib
import os
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from baftd.errors import Degraded, Unreachable
from baftd.peers.fetch import fetch
from baftd.peers.frames import MAX_REQUEST_BYTES, REQUEST, Answer, hello
from baftd.peers.server import MAX_PENDING, BulkServer
from scripts.harness.daemon import wait_until
from tests.support.bulk import SHORT_TIMEOUTS, Offering, Shard, offering, shard

MIB = 1 << 20


@pytest.fixture
def one(shm_path: Path) -> Iterator[Shard]:
    with shard(shm_path, large=5 * MIB) as made:
        yield made


@pytest.fixture
def offer(one: Shard) -> Iterator[Offering]:
    with offering(one) as made:
        yield made


def call(offer: Offering, payload: bytes) -> socket.socket:
    """A connection that has sent `payload`."""
    host, port = offer.server.address.split(":")
    line = socket.create_connection((host, int(port)), timeout=10)
    line.sendall(payload)
    return line


def refused(offer: Offering) -> int:
    return offer.server.counters["bulk_refused"]


@pytest.mark.parametrize("ticket", ["old", "wrong"])
def test_a_ticket_that_is_not_valid_is_an_error_that_says_so(offer: Offering, one: Shard, ticket: str) -> None:
    peer = offer.peer(ticket=bytes(32) if ticket == "wrong" else None)
    if ticket == "old":
        fetch(peer, one.missing(), one.part)
        assert offer.ended.get(timeout=5) == ""
    with pytest.raises(Unreachable, match=r"node-b .* does not recognize the ticket .*rank 0, step 8"):
        fetch(peer, one.missing(), one.part)
    assert refused(offer) == 1


@pytest.mark.parametrize(
    "payload", [b"GET / HTTP/1.1\r\nHost: baftd\r\nAccept: */*\r\n\r\n", b"\0" * 4096, b"BAFTBLKX" + bytes(32)]
)
def test_garbage_is_hung_up_on_and_counted(offer: Offering, payload: bytes) -> None:
    with call(offer, payload) as line, contextlib.suppress(ConnectionResetError):  # not all that was sent was read
        assert line.recv(1) == b""
    assert refused(offer) == 1


def test_who_says_nothing_makes_way(offer: Offering, one: Shard) -> None:
    """Half-open connections, as many as are borne and some more, keep nobody out."""
    lines = [call(offer, b"BAFT") for _ in range(MAX_PENDING + 8)]
    try:
        fetch(offer.peer(), one.missing(), one.part)
        assert one.arrived
        assert refused(offer) >= 8
    finally:
        for line in lines:
            line.close()


@pytest.mark.parametrize(("offset", "length"), [(0, MAX_REQUEST_BYTES + 1), (1, None), ((1 << 64) - 1, 2)])
def test_nothing_is_sent_beyond_what_was_offered(offer: Offering, one: Shard, offset: int, length: int | None) -> None:
    asked = REQUEST.pack(offset, one.slot.length if length is None else length)
    with call(offer, hello(offer.ticket()) + asked) as line:
        assert line.recv(2) == bytes([Answer.READY])
        assert line.recv(1) == b""
    assert refused(offer) == 1


def test_a_stuck_fetching_side_loses_the_slot(one: Shard) -> None:
    """It asks for all and takes nothing; one that has its ticket and never comes; one that takes too little."""
    with offering(one, timeouts=SHORT_TIMEOUTS) as offer:
        with call(offer, hello(offer.ticket()) + REQUEST.pack(0, one.slot.length)):
            assert "made no progress for" in offer.ended.get(timeout=5)
        offer.ticket()
        assert "made no progress for" in offer.ended.get(timeout=5)
        with call(offer, hello(offer.ticket())) as line:
            ended: list[str] = []

            def trickles() -> bool:
                with contextlib.suppress(OSError):  # until it is hung up on
                    line.sendall(REQUEST.pack(0, 1))
                if not offer.ended.empty():
                    ended.append(offer.ended.get())
                return bool(ended)

            wait_until(trickles, "the end of the offer", timeout=5)
            assert "below the minimum of 1 MB/s" in ended[0]


def test_nobody_keeps_a_slot_by_fetching_it_over_and_over(offer: Offering, one: Shard) -> None:
    with call(offer, hello(offer.ticket())) as line, contextlib.suppress(OSError):
        while offer.ended.empty():
            line.sendall(REQUEST.pack(0, one.slot.length))
            line.recv(one.slot.length, socket.MSG_WAITALL)
    assert offer.ended.get(timeout=5) == "fetched the same data too many times"


def test_a_file_that_is_cut_short_ends_the_transfer(offer: Offering, one: Shard) -> None:
    os.truncate(one.source_fd, 2 * MIB)
    with pytest.raises(Unreachable, match="does not recognize the ticket"):
        fetch(offer.peer(), one.missing(), one.part)
    assert "the file was truncated" in offer.ended.get(timeout=5)


def test_the_file_may_be_closed_once_it_is_offered(shm_path: Path) -> None:
    """Else another file might come under its number."""
    with shard(shm_path) as one, offering(one) as offer:
        peer = offer.peer()
        mine, one.source_fd = one.source_fd, os.open("/dev/null", os.O_RDONLY)
        os.close(mine)
        fetch(peer, one.missing(), one.part)
        assert one.arrived


def test_the_end_of_the_server_ends_what_it_offers(one: Shard) -> None:
    with offering(one) as offer:
        offer.ticket()
        line = call(offer, hello(offer.ticket()) + REQUEST.pack(0, one.slot.length))
    line.close()
    assert {offer.ended.get(timeout=5) for _ in range(2)} == {"was disconnected: this daemon is shutting down"}
    with pytest.raises(Degraded, match="no longer sends shards"):
        offer.ticket()


def test_a_port_that_is_taken_is_named(offer: Offering) -> None:
    again = BulkServer(offer.server.address)
    with pytest.raises(Degraded, match=f"cannot listen on {offer.server.address}.*Set bulk_listen"):
        again.start()
    again.close()


def test_a_connection_without_a_thread_ends_nothing_but_itself(
    offer: Offering, one: Shard, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Where the system gives no more threads for a moment. Nothing was sent any more after that."""
    begin, refusals = threading.Thread.start, [RuntimeError("can't start new thread")] * 2

    def start(thread: threading.Thread) -> None:
        if thread.name == "baftd-send" and refusals:
            raise refusals.pop()
        begin(thread)

    monkeypatch.setattr(threading.Thread, "start", start)
    fetch(offer.peer(), one.missing(), one.part)
    assert one.arrived
    assert not refusals
    assert offer.ended.get(timeout=5) == ""


def test_a_shard_can_be_offered_while_the_server_is_busy(one: Shard) -> None:
    """Who offers is the daemon's event loop, and it holds the lock that the server needs to go on."""
    busy, go_on = threading.Event(), threading.Event()

    def ended(why: str) -> None:
        busy.set()
        go_on.wait(20)

    with offering(one, timeouts=SHORT_TIMEOUTS) as offer:
        offer.server.offer(one.source, ended)
        assert busy.wait(10)  # the server's thread, for the silence was noticed
        many = threading.Thread(target=lambda: [offer.ticket(f"node-{number % 4}") for number in range(400)])
        many.start()
        many.join(10)
        waits = many.is_alive()
        go_on.set()
        many.join(10)
        assert not waits
