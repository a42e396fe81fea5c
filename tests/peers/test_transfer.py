"""Test slot-to-slot shard transfers over real sockets, with injected faults."""

from __future__ import annotations

import os
import signal
import threading
from pathlib import Path
from unittest.mock import Mock, call

import pytest

from baftd.errors import Degraded, Unreachable, VerificationFailed
from baftd.peers.fetch import fetch
from baftd.peers.timeouts import TransferTimeouts
from scripts.harness.daemon import freeze
from tests.support.bulk import SHORT_TIMEOUTS, FaultyProxy, offering, sender, shard
from tests.support.corrupt_transfer import check_corrupt_chunk_is_resent
from tests.support.images import IMAGE_OFFSET

MIB = 1 << 20


@pytest.mark.slow
def test_a_shard_goes_from_one_process_to_another(shm_path: Path) -> None:
    with shard(shm_path, large=40 * MIB) as one, sender(one) as (_, address, (ticket,)):
        told: list[int] = []
        missing = one.missing()
        fetch(one.peer(address, ticket), missing, one.part, progress=told.append)
        assert one.arrived
        assert missing.complete
        assert max(told) == one.slot.length


def test_one_shard_is_fetched_by_several_at_once(shm_path: Path) -> None:
    with shard(shm_path, large=9 * MIB) as one, offering(one) as offer:
        errors: list[BaseException] = []

        def run() -> None:
            try:
                fetch(offer.peer(), one.missing(), one.part)
            except BaseException as error:  # noqa: BLE001 - looked at below
                errors.append(error)

        crew = [threading.Thread(target=run) for _ in range(3)]
        for thread in crew:
            thread.start()
        for thread in crew:
            thread.join()
        assert errors == []
        assert one.arrived
        assert [offer.ended.get(timeout=5) for _ in crew] == ["", "", ""]


# ------------------------------------------------------------------ the wire


def test_a_fetch_goes_on_where_the_wire_broke(shm_path: Path) -> None:
    """After the answer alone, within a chunk, at the end of one, one byte before the end."""
    with shard(shm_path, large=5 * MIB) as one, offering(one) as offer:
        starts = one.missing().starts
        cuts = [0, 1, 2, starts[1], starts[1] + 1, starts[2] + 2, 4 * MIB + 77, MIB + 1000, 3]
        with FaultyProxy(offer.server.address, cuts=cuts) as wire:
            fetch(offer.peer(wire=wire), one.missing(), one.part)
        assert one.arrived
        assert wire.connections == len(cuts) + 1
        assert wire.passed < one.slot.length + sum(cuts)  # what was whole is not sent again
        assert offer.ended.get(timeout=5) == ""


def test_a_second_call_goes_on_with_what_is_missing(shm_path: Path) -> None:
    with shard(shm_path, large=10 * MIB) as one, offering(one) as offer:
        missing = one.missing()
        with FaultyProxy(offer.server.address, freeze=6 * MIB) as wire, pytest.raises(Unreachable):
            fetch(offer.peer(wire=wire), missing, one.part, timeouts=SHORT_TIMEOUTS)
        there = missing.done
        assert 4 * MIB <= there < 7 * MIB
        with FaultyProxy(offer.server.address) as wire:
            fetch(offer.peer(wire=wire), missing, one.part)
        assert wire.passed == one.slot.length - there + 1
        assert one.arrived


def test_a_flipped_bit_is_noticed_and_the_chunk_sent_again(shm_path: Path) -> None:
    check_corrupt_chunk_is_resent(shm_path)


def test_a_damaged_slot_is_an_error_that_names_the_chunk(shm_path: Path) -> None:
    with shard(shm_path, large=5 * MIB) as one, offering(one) as offer:
        os.pwrite(one.source_fd, b"damage", IMAGE_OFFSET + one.missing().starts[1])
        with pytest.raises(VerificationFailed, match=r"node-b \(127.0.0.1:\d+\).*rank 0, step 8.*chunk 1 of"):
            fetch(offer.peer(), one.missing(), one.part)
        assert "canceled the transfer" in offer.ended.get(timeout=5)


# ------------------------------------------------------------------ the other side


def test_a_frozen_node_is_named(shm_path: Path) -> None:
    with shard(shm_path, large=5 * MIB) as one, sender(one) as (process, address, (ticket,)):
        freeze(process.pid)
        with pytest.raises(Unreachable, match=rf"node-b \({address}\) made no progress for . s.*rank 0, step 8"):
            fetch(one.peer(address, ticket), one.missing(), one.part, timeouts=SHORT_TIMEOUTS)
        process.send_signal(signal.SIGCONT)


def test_a_slow_node_is_named(shm_path: Path) -> None:
    with shard(shm_path, large=5 * MIB) as one, offering(one, limiter=lambda nbytes: 3.0) as offer:
        patience = TransferTimeouts(idle=30, window=0.5, rate=1e9)
        with pytest.raises(Unreachable, match=r"node-b .* transferred \d+.\d+ MB/s, below the minimum of 1000 MB/s"):
            fetch(offer.peer(), one.missing(), one.part, timeouts=patience)


def test_a_node_whose_daemon_dies_is_named_at_once(shm_path: Path) -> None:
    with (
        shard(shm_path, large=40 * MIB) as one,
        sender(one) as (process, address, (ticket,)),
        pytest.raises(Unreachable, match=r"node-b .*rank 0, step 8.* its daemon is not running"),
    ):
        fetch(one.peer(address, ticket), one.missing(), one.part, progress=lambda done: process.kill())


def test_a_cancelled_fetch_ends_soon_and_gives_the_slot_back(shm_path: Path) -> None:
    with shard(shm_path, large=5 * MIB) as one, offering(one, limiter=lambda nbytes: 0.2) as offer:
        stop = threading.Event()
        with pytest.raises(Degraded, match=r"rank 0, step 8 from node node-b .* was canceled"):
            fetch(offer.peer(), one.missing(), one.part, cancel=stop.is_set, progress=lambda done: stop.set())
        assert "canceled the transfer" in offer.ended.get(timeout=5)


def test_a_limit_holds_on_both_sides(shm_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with shard(shm_path, large=5 * MIB) as one:
        for limited in ("sending", "fetching"):
            asked: list[int] = []

            def limiter(nbytes: int, asked: list[int] = asked) -> float:
                asked.append(nbytes)
                return 0.02

            with offering(one, limiter=limiter if limited == "sending" else None) as offer:
                sleep = Mock(return_value=False)
                if limited == "sending":
                    monkeypatch.setattr(offer.server._stop, "wait", sleep)
                else:
                    monkeypatch.setattr("baftd.peers.fetch._Fetch.pause", sleep)
                fetch(offer.peer(), one.missing(), one.part, limiter=limiter if limited == "fetching" else None)
            assert sum(asked) == one.slot.length
            assert sleep.call_args_list.count(call(0.02)) == len(asked)


def test_what_does_not_fit_is_not_begun(shm_path: Path) -> None:
    with shard(shm_path) as one, offering(one) as offer:
        small = type(one.part)(one.target_fd, IMAGE_OFFSET, one.slot.length - 1)
        with pytest.raises(Degraded, match=f"{one.slot.length} bytes, but the target holds only {small.length}"):
            fetch(offer.peer(), one.missing(), small)
