"""What a daemon does when the coordinator has decided something."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from baftd.checkpoint.commit.events import CommitPolicy, PublishView
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.ids import CheckpointId, ReplicatedCheckpoint
from baftd.checkpoint.model.reports import RestoreReport
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.daemon.handlers.coordinator import CoordinatorHandler


@pytest.mark.parametrize("before", [True, False], ids=["copied before", "never copied"])
def test_what_a_start_began_from_is_soon_tried_again(before: bool) -> None:
    """Nothing else may happen for an hour. Copies of an earlier start may have lain on the node that is gone."""
    core, step = JobCoordinator("job", store="1" * 32, policy=CommitPolicy(copies=True)), CheckpointId(1, 5)
    core.join("n0", "1" * 32, None, 0.0)
    for epoch, parent in ((1, None), (2, step)):
        core.open_epoch(
            f"{epoch:032x}", RestorePlan(parent, None, 0, 1, {}, (), 5), world=1, expected=epoch - 1, now=0.0
        )
    if before:
        core._record_replicated(ReplicatedCheckpoint(step, 1))
    assert core.token is not None
    core.restored(RestoreReport(core.store, "n0", "1" * 32, core.token, 0, step, (0,)), 0.0)
    (_, event) = core.copy_failed(core.token, step.step, 0, "no room", 0.0, 0.0).actions
    assert isinstance(event, PublishView)
    ticks: list[float] = []
    anything: Any = SimpleNamespace(
        clock=lambda: 0.0,
        settings=SimpleNamespace(copies_every=1.0),
        coordinator=SimpleNamespace(is_multi_node=True),
        machine=SimpleNamespace(apply_view=lambda view: None),
        copy_watch=SimpleNamespace(observe=lambda view, now: None),
        planner=SimpleNamespace(sync_view=lambda: None),
        final_replication=SimpleNamespace(advance=lambda: None),
        apply=lambda ready: None,
        view=None,
        name="job",
    )
    CoordinatorHandler(anything, {"job": anything}, lambda job: None, ticks.append)._dispatch(anything, event)
    assert ticks == [1.0]
