"""Where `baftd check` kills, and what it says that it has not reached."""

from __future__ import annotations

import pytest

from baft_client.process.check_probe import flatten
from baftd.tools.check.kill_points import choose_kills, describe_gaps, find_epoch_ends
from baftd.tools.check.protocol import Attached, Committed, State
from baftd.tools.check.trace import Trace


def trace(values: list[dict[str, object]]) -> Trace:
    """Return a run that saves every tenth step and is stopped at its last."""
    run = Trace()
    run.add(Attached("j", 0, 1, 100))
    for index, each in enumerate(values, 1):
        run.add(State("j", 0, 10 * index, {}, dict(flatten(each))))
        run.add(Committed("j", 0, 10 * index, index == len(values)))
    return run


@pytest.mark.parametrize(
    ("steps", "ends", "kills"),
    [(20, None, [7, 17]), (20, [12], [7, 17]), (20, [18], [7, 19]), (20, [5, 10, 15], [3, 13, 15]), (2, [], [1])],
)
def test_the_default_kills(steps: int, ends: list[int] | None, kills: list[int]) -> None:
    assert choose_kills(steps, ends) == kills


def test_a_kill_is_in_a_later_epoch_whenever_a_step_can_follow_it() -> None:
    for steps in range(2, 40):
        for length in range(1, steps + 1):
            kills = choose_kills(steps, range(length, steps, length))
            assert 1 <= kills[0] <= kills[-1] < steps
            assert min(2, steps - 1) <= len(kills) + (length == steps - 1) <= 3, (steps, length)
            assert (kills[-1] > length) == (length + 1 < steps), (steps, length)


@pytest.mark.full
@pytest.mark.parametrize("workers", [0, 1])
def test_an_attached_loader_ends_an_epoch_when_it_starts_over(workers: int) -> None:
    loader = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader(range(3), num_workers=workers)
    state = pytest.importorskip("baft_torch._data.attached").LoaderState(loader, pytest.fail)
    assert find_epoch_ends(trace([{"loader": state.state()} for _ in range(2) for _ in loader])) == [3]


@pytest.mark.parametrize(
    ("length", "kills", "kinds", "advice"),
    [
        (0, [30], ["later_epoch"], "do not record epochs"),
        (99, [30], ["later_epoch"], "Raise --steps"),
        (4, [30], ["later_epoch", "epoch_end"], "--kill-after 5 --steps 10"),
        (4, [30, 70], ["epoch_end"], "--kill-after 4"),
        (4, [30, 80], [], "after step 100"),
    ],
)
def test_what_was_not_reached(length: int, kills: list[int], kinds: list[str], advice: str) -> None:
    gaps = list(describe_gaps(trace([{"batches.epoch": n // length} if length else {} for n in range(10)]), kills))
    assert [kind for kind, _ in gaps] == [*kinds, "later_steps"]
    assert advice in gaps[0][1]
