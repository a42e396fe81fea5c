"""The precedence of causes. `tests/site/scenarios/attempt_end.py` tests their effects."""

import pytest

from baftd.daemon.job.attempt_end import AttemptEnd, RankFailure


@pytest.mark.parametrize(
    ("end", "causes", "actions"),
    [
        (AttemptEnd(), "", ""),
        (AttemptEnd(lost_rank=0), "", "replicate"),
        (AttemptEnd(lost_rank=0), "signal", "snapshot replicate persist"),
        (AttemptEnd(lost_rank=0), "signal rank_died", "replicate"),
        (AttemptEnd(lost_rank=0), "signal rank_died drain", ""),
        (AttemptEnd(), "signal drain", "snapshot"),
        (AttemptEnd(), "drain shutdown", "snapshot replicate"),
        (AttemptEnd(lost_shards=(1,)), "signal", "snapshot persist"),
        (AttemptEnd(lost_shards=(1,), lost_rank=1), "shutdown reclaim", "persist"),
        (AttemptEnd(lost_shards=(1,), lost_rank=1), "crash", "persist"),
    ],
)
def test_coinciding_causes(end, causes, actions):
    observed = dict.fromkeys(causes.split(), True)
    assert [one for one in ("snapshot", "replicate", "persist") if end.needs(one, **observed)] == actions.split()


def test_only_the_first_final_failure_replaces_the_first_failure():
    end = AttemptEnd()
    failures = [RankFailure(rank, "a", is_final=rank in (2, 3)) for rank in range(5)]
    assert [end.on_failure(one) for one in failures] == [True, False, True, False, False]
    assert (end.lost_rank, end.failure) == (0, failures[2])
