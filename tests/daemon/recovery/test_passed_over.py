"""A restart reports the checkpoints that it has lost, but not the snapshot that the failure interrupted."""

import pytest

from baftd.wire.messages import RestoreReply, RestoreRequest
from tests.support.fakes.wire_rank import JOB, WireRank, start_of, together, train

pytestmark = pytest.mark.slow

FIRST, SECOND = "a" * 32, "b" * 32


def test_an_uncommitted_step_is_shown_only_to_the_operator(run_dirs, daemon):
    with start_of(run_dirs, 2, FIRST) as ranks:
        train(ranks, 1, 2)
        ranks[0].snapshot(3)
        reply = ranks[0].request(RestoreRequest(job=JOB, dry_run=True), RestoreReply)
        assert reply.passed_over == ["step 3 (fencing epoch 1): no verified shard of rank 1"]
        together(ranks, WireRank.leave)
    with start_of(run_dirs, 2, SECOND) as ranks:
        assert (ranks[0].plan.step, ranks[0].plan.passed_over) == (2, [])
