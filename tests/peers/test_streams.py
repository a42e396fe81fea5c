"""Test the number of streams, and transfers over many of them into a mapped file."""

from __future__ import annotations

import contextlib
import os
import socket
from pathlib import Path
from unittest.mock import Mock

import pytest

from baftd.errors import Degraded
from baftd.peers import mapped
from baftd.peers.fetch import fetch
from baftd.peers.server import _acknowledged_bytes
from baftd.peers.streams import StreamBudget
from baftd.peers.timeouts import ProgressMonitor, TransferTimeouts
from tests.support.bulk import FaultyProxy, offering, shard

MIB = 1 << 20
needs_native = pytest.mark.skipif(not mapped.NATIVE, reason="needs baftd._digest")


@pytest.mark.parametrize(
    ("cores", "ranks", "gbit", "encrypted", "expected"),
    [
        (128, 8, 200, False, 64),
        (128, 16, 400, False, 64),
        (128, 1, 200, False, 14),
        (128, 8, 1, False, 8),
        (128, 1, 1, False, 2),
        (128, 8, 200, True, 4),
        (2, 1, 200, False, 2),
        (2, 16, 200, False, 4),
    ],
)
def test_streams_follow_the_link_and_cores(cores: int, ranks: int, gbit: int, encrypted: bool, expected: int) -> None:
    budget = StreamBudget(cores=cores, encrypted=encrypted)
    with contextlib.ExitStack() as stack:
        for _ in range(min(ranks, budget.concurrency())):
            stack.enter_context(budget.transfer(100))
        for now in (101, 102):
            budget.record(int(min(gbit / 8, 1.5 * budget.transfers * budget.share) * 1e9), now)
        assert budget.transfers * budget.share == expected
        for now in range(103, 150):
            budget.record(1000, now)
        assert budget.count == 2


def test_a_low_rate_limit_is_not_split_among_shards() -> None:
    assert [StreamBudget(cores=128).concurrency(rate) for rate in (1e5, 16e6, 1e9)] == [1, 4, 64]


def test_transfers_share_the_minimum_rate() -> None:
    monitor = ProgressMonitor(TransferTimeouts(), 0)
    assert monitor.problem(1, transfers=8) == ""
    monitor.record_progress(6_000_000, 30)
    assert monitor.problem(30) == ""
    monitor.record_progress(6_000_000, 60)
    assert monitor.problem(60) == "transferred 0.20 MB/s, below the minimum of 1 MB/s"


def test_the_kernel_reports_acknowledged_bytes() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname(), 5) as client,
        listener.accept()[0] as server,
    ):
        server.settimeout(5)
        server.sendall(bytes(1000))
        client.sendall(client.recv(1000))
        server.recv(1)
        assert _acknowledged_bytes(server) == 1000


@pytest.fixture
def streams(monkeypatch: pytest.MonkeyPatch) -> StreamBudget:
    """Return a budget that stays at eight streams, which even a small shard uses."""
    monkeypatch.setattr("baftd.peers.fetch.BYTES_PER_CONNECTION", 1)
    monkeypatch.setattr("baftd.peers.missing.RUN_BYTES", 1)
    monkeypatch.setattr("baftd.peers.streams.MEASURE_SECONDS", 1e9)
    budget = StreamBudget(cores=16)
    budget.count = 8
    return budget


@needs_native
@pytest.mark.parametrize("later", [8, 1])
def test_broken_and_closing_streams_leave_no_gap(
    shm_path: Path, streams: StreamBudget, monkeypatch: pytest.MonkeyPatch, later: int
) -> None:
    with shard(shm_path, large=21 * MIB) as one, offering(one) as offer:
        monkeypatch.setattr(os, "pwrite", Mock(side_effect=AssertionError("the mapping was not used")))
        with FaultyProxy(offer.server.address, cuts=[5 * MIB, 7, MIB, 0], flip=20) as wire:
            peer = offer.peer(wire=wire)
            fetch(peer, one.missing(), one.part, streams=streams, progress=lambda _: setattr(streams, "count", later))
        assert one.arrived
        assert offer.ended.get(timeout=5) == ""
        assert streams.transfers == 0
        assert str(one.target) not in Path("/proc/self/maps").read_text()


@needs_native
@pytest.mark.parametrize("hook", ["limiter", "progress"], ids=["before_receiving", "before_hashing"])
def test_a_truncated_target_is_an_error(shm_path: Path, streams: StreamBudget, hook: str) -> None:
    streams.count = 1
    with shard(shm_path) as one, offering(one) as offer:
        truncate = {hook: lambda _: os.ftruncate(one.target_fd, 0) or 0.0}
        with pytest.raises(Degraded, match="the file was truncated"):
            fetch(offer.peer(), one.missing(), one.part, streams=streams, **truncate)
        assert offer.ended.get(timeout=5) == "canceled the transfer"
