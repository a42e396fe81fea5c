"""Test `window()`, `operation()` and `pipeline()`, with which a PyTorch loop describes its own pipeline."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest
import torch
import torch.distributed as dist

import baft_torch
from baft_torch import Checkpointer, EventKind
from baftd.errors import UsageError
from baftd.scheduling.events import Event, unpack_events
from scripts.harness.daemon import Daemon
from tests.support.torch_loop import Loop
from tests.support.torch_watch import group_of_one

pytestmark = pytest.mark.slow


@pytest.fixture
def loop() -> Loop:
    return Loop()


@pytest.fixture
def ckpt(daemon: Daemon, loop: Loop) -> Iterator[Checkpointer]:
    """A checkpointer at the start of the second step of a two-stage pipeline."""
    settings = daemon.dirs.settings(**daemon.more)
    with baft_torch.attach(loop.model, loop.optimizer, job="loop", settings=settings, audit=1) as attached:
        attached.resume()
        attached.pipeline(1, 2, 4)
        loop.update()
        attached.step()
        take_events(attached)
        yield attached


def take_events(ckpt: Checkpointer) -> list[Event]:
    return sorted(unpack_events(ckpt._session.recorder.take()[0]), key=lambda event: event.begin)


def windows_of(events: list[Event]) -> list[EventKind]:
    return [EventKind(event.stage) for event in events if event.kind is EventKind.WINDOW]


def test_nested_waits_count_as_one(ckpt: Checkpointer) -> None:
    with group_of_one():
        take_events(ckpt)
        with ckpt.window(EventKind.WAIT_DATA), ckpt.window():
            dist.all_reduce(torch.ones(1))
        events = take_events(ckpt)
    assert windows_of(events) == [EventKind.WAIT_DATA]
    assert [event.kind for event in events if event.kind.name.startswith("WAIT")] == [EventKind.WAIT_DATA]
    assert ckpt._session.windows.sources == ("loop",)


def test_window_closes_after_an_exception(ckpt: Checkpointer) -> None:
    with pytest.raises(TimeoutError), ckpt.window():
        raise TimeoutError
    with ckpt.window(EventKind.WAIT_SEND):
        pass
    assert windows_of(take_events(ckpt)) == [EventKind.WAIT_RECV, EventKind.WAIT_SEND]


def test_no_window_opens_in_another_thread_or_after_the_update(ckpt: Checkpointer, loop: Loop) -> None:
    def wait() -> None:
        with ckpt.window():
            pass

    thread = threading.Thread(target=wait)
    thread.start()
    thread.join(10)
    assert ckpt._session.windows.sources == ()
    loop.update()
    wait()
    assert windows_of(take_events(ckpt)) == [EventKind.TAIL]
    ckpt.step()


def test_operation_is_recorded_and_closes_the_tail(ckpt: Checkpointer, loop: Loop) -> None:
    sum(param.sum() for param in loop.model.parameters()).backward()  # type: ignore[union-attr]
    with ckpt.operation(EventKind.BACKWARD, 1, 3):
        pass
    events = {event.kind: event for event in take_events(ckpt)}
    backward = events[EventKind.BACKWARD]
    assert (backward.stage, backward.micro) == (1, 3)
    assert events[EventKind.TAIL].end <= backward.begin


def test_loop_with_windows_resumes(daemon: Daemon, ckpt: Checkpointer, loop: Loop) -> None:
    for _ in range(3):
        with ckpt.window():
            pass
        loop.update()
        ckpt.step()
    ckpt.save(durable=False)
    schedule = ckpt._session.schedule
    assert schedule is not None
    assert (ckpt._session.stages, schedule.name, schedule.ranks, schedule.micro) == ((1,), "1F1B", 2, 4)
    assert ckpt.counters.torn == 0
    ckpt.finish()
    ckpt.close()
    again = Loop(seed=9)
    with baft_torch.attach(again.model, again.optimizer, job="loop", settings=daemon.dirs.settings()) as second:
        assert second.resume() == 4
        assert all(map(torch.equal, again.model.parameters(), loop.model.parameters()))


def test_invalid_pipeline_is_refused(ckpt: Checkpointer) -> None:
    with pytest.raises(UsageError, match="invalid pipeline stage"):
        ckpt.pipeline(2, 2, 4)
    with pytest.raises(UsageError, match="unknown schedule"):
        ckpt.pipeline(0, 2, 4, "2F2B")
