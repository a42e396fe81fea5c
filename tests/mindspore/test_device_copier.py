"""Test `StreamCopier` on streams that run in any order that their events allow.

This needs neither MindSpore nor a device; see `fake_device.c`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import count

import pytest

from baft_client.windows.tracker import NO_LIMIT
from baft_mindspore import _device
from baftd.errors import Degraded
from tests.support.fakes.device import BACKENDS, PIECE, SIZES, TOTAL, Model, check_runtime_usage

SEEDS = range(8)


@pytest.fixture(params=BACKENDS)
def models(request: pytest.FixtureRequest, library: str) -> Iterator[Model]:
    """A model on a device of each kind, with each of several orders."""

    def each() -> Iterator[Model]:
        for seed in SEEDS:
            with check_runtime_usage(Model(library, seed, request.param)) as made:
                made.copier.slots(made.slots)
                yield made

    return each()


@pytest.mark.parametrize("gated", [False, True])
def test_the_slots_hold_the_state_of_the_boundary(models: Iterator[Model], gated: bool) -> None:
    for model in models:
        for _ in range(3):
            expected = model.state()
            model.copier.start(model.jobs, gated=gated)
            for ordinal in range(3):
                model.forward()
                model.window(ordinal, 8192)
            model.copier.rest()
            model.update()
            assert model.copier.flush(10.0)
            assert model.slot_contents() == expected
            assert model.copier.check() is None
            assert model.state() != expected
            assert model.slot_contents() == expected


@pytest.mark.parametrize("gated", [False, True])
def test_without_a_handle_of_the_framework_s_stream_the_host_waits(models: Iterator[Model], gated: bool) -> None:
    for model in models:
        model.handle = False
        for _ in range(3):
            model.update()
            model.forward()
            model.copier.start(model.jobs, gated=gated)
            expected = [tensor.raw for tensor in model.tensors]
            model.forward()
            model.window(0, 8192)
            assert model.copier.copied()[0] == (4 + 4096 if gated else 0)
            assert model.copier.flush(10.0)
            assert model.copier.check() is None
            model.update()
            model.device.drain()
            assert model.slot_contents() == expected


def test_windows_take_their_budget_after_the_operation_and_the_fence_the_rest(models: Iterator[Model]) -> None:
    for model in models:
        model.state()
        model.copier.start(model.jobs, gated=True)
        for ordinal, budget in enumerate((8192, 0, 100, 16384)):
            before = model.copier.copied()[0]
            model.forward()
            model.window(ordinal, budget)
            assert 0 <= model.copier.copied()[0] - before <= budget
        model.copier.rest()
        inside, outside, late = model.copier.copied()
        assert (inside + late, outside) == (TOTAL, 0)
        assert inside >= 8192 - PIECE + 16384 - PIECE
        model.device.drain()
        assert model.device.fake.fake_early() == 0


def test_the_host_waits_for_nothing_before_flush(models: Iterator[Model]) -> None:
    for model in models:
        model.state()
        done = model.device.fake.fake_done()
        model.copier.start(model.jobs, gated=True)
        model.forward()
        model.window(0, NO_LIMIT)
        model.copier.rest()
        model.update()
        assert model.device.fake.fake_done() == done
        assert model.copier.flush(10.0)


def test_once_gaps_are_known_each_takes_its_share(models: Iterator[Model]) -> None:
    for model in models:
        for _ in range(3):
            expected, shares = model.state(), []
            model.copier.start(model.jobs, gated=True)
            for ordinal, operations in enumerate((30, 10, 0, 20)):
                before = model.copier.copied()[0]
                model.copier.anchor(ordinal, NO_LIMIT)
                shares.append(model.copier.copied()[0] - before)
                for _ in range(operations):
                    model.forward()
                model.copier.passed(ordinal)
                model.device.drain()
            assert model.copier.flush(10.0)
            assert model.slot_contents() == expected
        assert sum(shares) == TOTAL, "nothing is left for the fence"
        assert shares[0] == max(shares) > TOTAL / 3
        assert shares[0] > shares[2] + PIECE, "by their length"
        assert min(shares[0], shares[3]) > 0


def test_a_write_before_the_fence_is_named(models: Iterator[Model]) -> None:
    for model in models:
        for place in range(len(SIZES)):
            model.copier.start(model.jobs, gated=place % 2 == 0)
            model.launch(place)
            assert model.copier.flush(10.0)
            assert model.copier.check() == f"t{place}"


def test_a_cancelled_copy_touches_no_slot_afterwards(models: Iterator[Model]) -> None:
    for model in models:
        for gated in (False, True):
            model.copier.start(model.jobs, gated=gated)
            model.forward()
            model.window(0, 8192)
            model.copier.cancel()
            before = model.slot_contents()
            model.copier.anchor(1, NO_LIMIT)
            model.copier.rest()
            model.update()
            model.device.drain()
            assert model.slot_contents() == before
            assert model.copier.check() is None


def test_a_missing_wait_would_be_seen(library: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The device of these tests is no use if it forgives."""

    def torn(seed: int, forgotten: str) -> bool:
        model = Model(library, seed, "cuda")
        model.copier.slots(model.slots)
        wait = model.runtime.wait

        def forgetful(stream: int, event: int) -> None:
            if forgotten != ("updates" if stream == model.computing else "copies"):
                wait(stream, event)

        monkeypatch.setattr(model.runtime, "wait", forgetful)
        model.update()
        model.forward()
        model.device.drain()
        expected = [tensor.raw for tensor in model.tensors]
        model.copier.start(model.jobs, gated=True)
        model.forward()
        model.window(0, 8192)
        model.copier.rest()
        model.update()
        model.device.drain()
        return model.slot_contents() != expected or model.device.fake.fake_early() > 0

    seeds = range(40)
    assert not any(torn(seed, "") for seed in seeds)
    assert sum(torn(seed, "copies") for seed in seeds) >= 5
    assert sum(torn(seed, "updates") for seed in seeds) >= 5


# ------------------------------------------------------------ slot memory that cannot be locked


@pytest.mark.parametrize("gated", [False, True])
def test_into_memory_that_is_not_locked_all_is_copied_at_the_fence(library: str, gated: bool) -> None:
    for seed in SEEDS:
        with check_runtime_usage(
            Model(library, seed, "ascend", kernel="5.10.0-216.0.0.115.oe2203sp4.aarch64")
        ) as model:
            model.copier.slots(model.slots)
            for _ in range(2):
                expected = model.state()
                model.copier.start(model.jobs, gated=gated)
                model.forward()
                model.window(0, 8192)
                assert model.copier.copied() == (0, 0, 0)
                assert model.copier.flush(10.0)
                assert model.copier.copied() == (0, 0, TOTAL)
                assert model.copier.check() is None
                model.update()
                model.device.drain()
                assert model.slot_contents() == expected


def test_there_the_deadline_is_watched_between_blocks(library: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_device, "PIECES_PER_BLOCK", 1)
    with check_runtime_usage(Model(library, 0, "ascend", kernel="5.10", clock=count().__next__)) as model:
        model.copier.slots(model.slots)
        model.copier.start(model.jobs)
        assert not model.copier.flush(3.0)
        assert 0 < model.copier.copied()[2] < TOTAL
        model.copier.cancel()


# ------------------------------------------------------------ a device that refuses, or stands still


def snapshot(model: Model) -> bool:
    """A boundary, a step and the fence, as a session and its hooks call them. Whether it would be sealed."""
    model.update()
    expected: list[bytes] = []
    sealed = False
    with suppress(Degraded):
        model.copier.start(model.jobs, gated=True)
        model.forward()
        model.window(0, 8192)
        model.forward()
        model.window(1, 8192)
        sealed = model.copier.flush(10.0) and model.copier.check() is None
        expected = [tensor.raw for tensor in model.tensors[:-1]]
    if not sealed:
        model.copier.cancel()
    found = model.slot_contents()
    assert not sealed or found[:-1] == expected
    model.update()
    model.device.drain()
    assert model.slot_contents() == found or model.copier.lost_reason, "nothing touches a slot any more"
    return sealed


@pytest.mark.parametrize("face", BACKENDS)
def test_any_call_may_fail_once(library: str, face: str) -> None:
    """What a device refuses costs one snapshot at most, and raises only where the session catches it. No slot is sealed
    that does not hold the state, or that is written to later."""
    torn = 0
    for call in count():
        model = Model(library, call, face)
        model.device.fail(call)
        model.copier.slots(model.slots)
        outcomes = [snapshot(model) for _ in range(3)]
        if not model.device.failed:
            break
        assert outcomes.count(False) <= 1
        assert not model.copier.lost_reason
        torn += outcomes.count(False)
    assert outcomes == [True, True, True]
    assert call > 150
    assert 50 < torn < call


@pytest.mark.parametrize("face", BACKENDS)
def test_whatever_fails_nothing_is_given_back_that_is_in_use(library: str, face: str) -> None:
    for call in count():
        model = Model(library, call, face)
        model.copier.slots(model.slots)
        model.device.fail(call)
        with suppress(Degraded):
            model.copier.start(model.jobs, gated=True)
            model.window(0, 8192)
            model.copier.flush(10.0)
        model.copier.slots([])
        assert model.device.fake.fake_misused() == 0
        if not model.device.failed:
            break
    assert call > 50


@pytest.mark.parametrize("face", BACKENDS)
def test_from_any_call_on_the_device_may_refuse_everything(library: str, face: str) -> None:
    """Then nobody knows what it still writes, and no snapshot is sealed any more."""
    lost = 0
    for call in count(0, 5):
        model = Model(library, call, face)
        model.device.fail(call, lasting=True)
        model.copier.slots(model.slots)
        outcomes = [snapshot(model) for _ in range(3)]
        if not model.device.failed:
            break
        assert outcomes == sorted(outcomes, reverse=True)
        lost += bool(model.copier.lost_reason)
    assert outcomes == [True, True, True]
    assert lost > 10


@pytest.mark.parametrize("face", BACKENDS)
def test_a_device_that_stands_still_is_given_up_in_time(
    library: str, face: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [0.0]
    monkeypatch.setattr(_device, "COPY_TIMEOUT", 0.01)  # the runtimes wait by their own clocks
    model = Model(library, 0, face, clock=lambda: now[0])
    monkeypatch.setattr(model.copier, "_pause", lambda seconds: now.__setitem__(0, now[0] + 0.001))
    model.copier.slots(model.slots)
    model.copier.start(model.jobs)
    model.device.fake.fake_stop(1)
    assert not model.copier.flush(2.0)
    assert now[0] == pytest.approx(2.0, abs=0.01)
    model.copier.cancel()
    assert "did not finish its copies" in model.copier.lost_reason
    assert model.device.fake.fake_last_error() == 0
    held = model.device.fake.fake_held()
    model.copier.slots([])
    assert model.device.fake.fake_held() == held, "what the device may still write to stays locked"
    with pytest.raises(Degraded, match="may still be writing to a slot"):
        model.copier.start(model.jobs)
