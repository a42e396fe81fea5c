"""Test that unknown or greedy clients of the bulk port are logged and cannot lock out others."""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from baftd.errors import TryAgain
from baftd.peers import server
from baftd.peers.fetch import fetch
from baftd.peers.frames import HAS_ALL, REQUEST, Answer, hello
from scripts.harness.daemon import wait_until
from tests.support.bulk import Offering, Shard, offering, shard

MIB = 1 << 20


@pytest.fixture
def one(shm_path: Path) -> Iterator[Shard]:
    with shard(shm_path, large=3 * MIB) as made:
        yield made


@pytest.fixture
def offer(one: Shard) -> Iterator[Offering]:
    with offering(one) as made:
        yield made


def call(offer: Offering, payload: bytes, *, host: str = "127.0.0.1") -> socket.socket:
    """A connection from some address of this host that has sent `payload`."""
    to, port = offer.server.address.split(":")
    line = socket.create_connection((to, int(port)), timeout=10, source_address=(host, 0))
    line.sendall(payload)
    return line


def test_a_ticket_belongs_to_the_host_that_brings_it_first(
    one: Shard, offer: Offering, caplog: pytest.LogCaptureFixture
) -> None:
    ticket = offer.ticket()
    with call(offer, hello(ticket)) as line:
        assert line.recv(1) == bytes([Answer.READY])
        with call(offer, hello(ticket) + HAS_ALL, host="127.0.0.3") as thief:
            assert thief.recv(1) == bytes([Answer.UNKNOWN])
        line.sendall(REQUEST.pack(0, 100))
        assert line.recv(100, socket.MSG_WAITALL) == one.slot.image[:100]
    assert "127.0.0.3 has the ticket of node node-a, which 127.0.0.1 has already presented" in caplog.text


def test_tickets_are_not_guessed(one: Shard, offer: Offering) -> None:
    peer = offer.peer()
    guesses = [secrets.token_bytes(32), bytes(32), peer.ticket[:-1] + bytes([peer.ticket[-1] ^ 1])]
    for guess in guesses:
        with call(offer, hello(guess)) as line:
            assert line.recv(1) == bytes([Answer.UNKNOWN])
    assert offer.server.counters["bulk_refused"] == len(guesses)
    fetch(peer, one.missing(), one.part)
    assert one.arrived


def test_half_open_connections_by_the_hundred(one: Shard, offer: Offering, caplog: pytest.LogCaptureFixture) -> None:
    threads, before = set(threading.enumerate()), len(os.listdir("/proc/self/fd"))
    lines = [call(offer, b"BAFT"[: number % 5], host="127.0.0.9") for number in range(300)]
    try:
        wait_until(lambda: offer.server.counters["bulk_refused"] >= 300 - server.MAX_PENDING, "the oldest make way")
        assert len(os.listdir("/proc/self/fd")) <= before + len(lines) + server.MAX_PENDING + 8
        assert not set(threading.enumerate()) - threads
        fetch(offer.peer(), one.missing(), one.part)
        assert one.arrived
    finally:
        for line in lines:
            line.close()
    assert "127.0.0.9 sent no request" in caplog.text


def test_who_says_a_byte_now_and_then_is_hung_up_on(
    offer: Offering, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(server, "HELLO_TIMEOUT", 0.3)
    payload = iter(hello(offer.ticket())[:-1])

    def ends(line: socket.socket) -> bool:
        with contextlib.suppress(BlockingIOError):
            return line.recv(1) == b""
        line.send(bytes([next(payload, 0)]))
        return False

    with call(offer, b"") as line:
        line.setblocking(False)
        with contextlib.suppress(ConnectionError):
            wait_until(lambda: ends(line), "it is hung up on", timeout=5)
    assert "127.0.0.1 sent no request within 0.3 s" in caplog.text


def test_a_node_that_is_no_longer_allowed_gets_nothing_more(one: Shard) -> None:
    allowed = {"node-a", "node-c"}
    with offering(one, allowed=allowed.__contains__) as offer:
        with call(offer, hello(offer.ticket())) as line:
            assert line.recv(1) == bytes([Answer.READY])
            allowed.remove("node-a")
            assert offer.ended.get(timeout=5) == "is no longer authorized"
            assert line.recv(1) == b""
        fetch(offer.peer(ticket=offer.ticket("node-c")), one.missing(), one.part)
        assert one.arrived


def test_a_node_that_asks_for_all_and_fetches_nothing(
    one: Shard, offer: Offering, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "MAX_OFFERS", 3)

    def open_files() -> int:  # not all descriptors: the server's thread may still be creating its selector
        return sum(os.path.isfile(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd"))

    before = open_files()
    for _ in range(3):
        offer.ticket("greedy")
    with pytest.raises(TryAgain, match="greedy has 3 offered shards"):
        offer.ticket("greedy")
    assert open_files() == before + 3
    fetch(offer.peer(), one.missing(), one.part)
    assert one.arrived
