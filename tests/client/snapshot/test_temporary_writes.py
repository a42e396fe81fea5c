"""Test that a whole-tensor write during the copy, undone or not, gives the right snapshot or none."""

from __future__ import annotations

import ctypes
import logging
import random
import threading
from contextlib import closing, contextmanager

import numpy as np
import pytest

from baft_client import _engine
from baft_client.engine.base import EngineState
from baft_client.snapshot.audit import RECENT_SNAPSHOTS
from baft_client.snapshot.records import Sealed, Torn
from baft_client.source import OutcomeKind
from baftd.scheduling.events import EventKind
from tests.support.engines import MIB, Rig, expected_digests, noise, soon
from tests.support.shard_rank import SIZES, SLOTS, Rank
from tests.support.trainer import Trainer

PAGE = 4096


@pytest.fixture(params=["native", "python"])
def engine(request):
    return request.param


@pytest.fixture
def rank(where, engine):
    with closing(Rank(where.shm, engine)) as made:
        yield made


def copy_some(engine, nbytes):
    """Let the engine use up a window of `nbytes`."""
    goal = sum(engine.copied()) + nbytes - PAGE
    engine.open_window(nbytes)
    soon(lambda: sum(engine.copied()) > goal or engine.state is EngineState.DONE, "the window's copy")
    engine.close_window()
    soon(lambda: not engine.busy, "the last block")


def contents(rank, slot):
    return [rank.files[slot].pread(each.offset, each.nbytes) for each in rank.layout.by_index]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 20))])
def test_a_whole_tensor_write_gives_the_right_snapshot_or_none(rank, seed):
    rng, seen = random.Random(seed), set()

    def sweep(array):
        """Invert an array from either end, while the copy advances by less than the distance between two samples."""
        for part in np.array_split(array, rng.randint(1, 3))[:: rng.choice((1, -1))]:
            part ^= 0xFF
            if rng.random() < 0.7:
                copy_some(rank.engine, PAGE * rng.choice((1, 2, 16, 50)))

    for _ in range(60):
        for array in rng.sample(rank.arrays, rng.randint(0, len(SIZES))):  # the others are compared and not copied
            array += 1
        expected = [array.tobytes() for array in rank.arrays]
        snapshot = rank.stage(rng.randrange(SLOTS))
        rank.writer.start_copy(snapshot, pace=0)
        if rng.random() < 0.8:
            copy_some(rank.engine, PAGE + rng.randrange(rng.choice(SIZES)))
        index, undone = rng.randrange(len(SIZES)), rng.random() < 0.8
        for _ in range(1 + undone):
            sweep(rank.arrays[index])
        assert rank.writer.flush(60.0)
        right = contents(rank, snapshot.slot) == expected
        assert right or not rank.control.copied_by(0, 0), "the daemon would salvage a wrong copy"
        result = rank.writer.seal(snapshot, updates=None, deadline=60.0)
        if isinstance(result, Sealed):
            assert right
            assert rank.control.copied_by(0, 0) == sum(SIZES)
            chunks = rank.layout.chunks(snapshot.header.small_length)
            assert rank.files[snapshot.slot].digest_chunks(chunks) == result.digests
        else:
            assert result.name == f"t{index}"
        seen.add((type(result), right, undone))
    assert {(Sealed, True, True), (Torn, False, True)} <= seen
    for slot in range(SLOTS):
        rank.save(slot)


def test_the_copy_itself_is_sampled(rank):
    for _ in range(3):
        rank.save(0)
    # The next copy leaves this tensor in place.
    rank.files[0].pwrite(bytes(SIZES[3]), rank.layout.by_index[3].offset)
    snapshot = rank.stage(0)
    rank.writer.start_copy(snapshot)
    result = rank.writer.seal(snapshot, updates=None, deadline=60.0)
    assert (type(result), result.name) == (Torn, "t3")
    assert rank.save(0) == sum(SIZES)


def test_a_write_that_is_undone_while_the_python_engine_waits_for_the_gil(where, monkeypatch):
    memmove = ctypes.memmove

    def overtaken(target, source, nbytes):
        """Copy a block, one unsampled byte of which is read while the tensor is inverted."""
        memmove(target, source, nbytes)
        ctypes.c_uint8.from_address(target + 1).value ^= 0xFF

    monkeypatch.setattr(ctypes, "memmove", overtaken)
    with closing(Rank(where.shm, "python")) as rank:
        snapshot = rank.stage(0)
        rank.writer.start_copy(snapshot)
        assert isinstance(rank.writer.seal(snapshot, updates=None, deadline=60.0), Torn)


@contextmanager
def written_to(array):
    stop = threading.Event()

    def write():
        while not stop.is_set():
            np.add(array, 1, out=array)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join(30)


@pytest.mark.parametrize("isa", [*_engine.isas(), "python"])
def test_digests_describe_the_copy_of_a_changing_source(where, isa, request):
    if isa != "python":
        _engine.use_isa(isa)
        request.addfinalizer(lambda: _engine.use_isa(_engine.isa))
    source = noise(2 * MIB + 5)
    with closing(Rig(where.shm, "python" if isa == "python" else "native")) as rig, written_to(source):
        for gap in range(128):
            rig.start(rig.table([source], gap=gap))
            assert rig.engine.flush(60.0)
            copy = rig.image[gap : gap + source.nbytes]
            assert rig.engine.chunk_digests() == expected_digests([copy])
            assert rig.engine.copy_digest(source.ctypes.data, copy.ctypes.data, copy.nbytes) == expected_digests([copy])


# ---------------------------------------------------------------- in a session


def step(trainer, *, swap):
    """Run a step whose copy happens in one window. Return its outcome, and whether a kill would have salvaged it."""
    session = trainer.session
    trainer.update()
    assert trainer.boundary(force=True).kind is OutcomeKind.BEGAN
    trainer.arrays["w1"] += swap
    with session.windows.waiting(EventKind.WAIT_RECV):
        soon(lambda: session._layout.writer.gate.state is EngineState.DONE, "the copy")
    trainer.arrays["w1"] -= swap
    assert session._layout.writer.flush(30)
    salvageable = session._layout._control.copied_by(session._identity.pid, session._identity.pid_start) > 0
    return trainer.fence(), salvageable


@contextmanager
def windowed(where, **options):
    with Trainer(where, **options) as trainer:
        trainer.session.windows.register("test")
        yield trainer.join()


def test_a_swap_at_every_snapshot_does_not_stop_the_commits(where, scripted, engine, caplog):
    with caplog.at_level(logging.WARNING), windowed(where, engine=engine) as trainer:
        outcomes = [step(trainer, swap=True)[0] for _ in range(5)]
    assert [each.kind for each in outcomes] == [OutcomeKind.TORN] * 2 + [OutcomeKind.SEALED] * 3
    assert "'w1'" in outcomes[0].reason
    assert "ckpt.paused()" in outcomes[0].reason
    assert caplog.text.count("untracked_write") == 1


def test_an_occasional_swap_costs_its_snapshot_and_suspends_salvage(where, scripted, engine):
    expected = [
        (OutcomeKind.SEALED, True),
        (OutcomeKind.TORN, False),
        *[(OutcomeKind.SEALED, False)] * RECENT_SNAPSHOTS,
    ]
    with windowed(where, engine=engine) as trainer:
        for kind, salvageable in expected * 3:
            outcome, found = step(trainer, swap=kind is OutcomeKind.TORN)
            assert (outcome.kind, found) == (kind, salvageable)


def test_no_copy_is_salvaged_unaudited_if_every_snapshot_is_audited(where, scripted, engine):
    with windowed(where, engine=engine, audit=1) as trainer:
        outcome, salvageable = step(trainer, swap=False)
    assert (outcome.kind, salvageable) == (OutcomeKind.SEALED, False)
