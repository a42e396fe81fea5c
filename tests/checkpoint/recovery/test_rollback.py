"""Which restores are rollbacks, and which of the script's checkpoints they abandon."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from msgspec import structs

from baftd.checkpoint.model.divergence import Divergence
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import PROVISIONAL_SUFFIX, CheckpointId, FencingToken
from baftd.checkpoint.model.rollback import choose_checkpoint
from baftd.checkpoint.recovery.rollback import next_rollback
from baftd.daemon.recovery.rollback import record_own_checkpoints


class Job:
    def __init__(self):
        self.history = History()
        self.restore(None, reached=0)

    def restore(self, parent, selection="newest", *, reached, by_old_daemon=False):
        history = self.history
        checkpoint = parent and CheckpointId(*parent)
        suffix = PROVISIONAL_SUFFIX if selection == "provisional" else "0" * 16
        token = FencingToken(history.epoch + 1, f"{history.epoch:016x}{suffix}")
        rollback = None if by_old_daemon else next_rollback(history, checkpoint, selection, reached)
        history.open_epoch(token, world=1, parent=checkpoint, expected=history.epoch, rollback=rollback)
        self.history = History.replay(history.to_records())

    def annotate(self, **annotations):
        self.history.merge([replace(self.history.head, **annotations)])

    def settle(self):
        self.annotate(rollback=structs.replace(self.history.rollback, is_settled=True))

    def winning_steps(self):
        parent = self.history.head.parent
        saved = parent.step if parent else 0
        return [step for step in range(30) if choose_checkpoint(step, saved, self.history.rollback) == "own"]


@pytest.fixture
def job():
    return Job()


def test_a_fallback_abandons_nothing(job):
    job.annotate(divergences=(Divergence(2, 4, 0, "repaired"),))
    job.restore((1, 5), reached=12)
    assert job.winning_steps() == list(range(6, 30))


def test_only_steps_that_the_new_branch_alone_has_reached_win(job):
    job.restore((1, 5), "operator", reached=10)
    job.restore((1, 5), reached=12)  # the old branch was further than the leader knew
    job.settle()
    assert job.winning_steps() == []
    job.restore((3, 8), reached=14)
    assert job.winning_steps() == [13, 14]
    job.restore((1, 3), reached=0)
    assert job.winning_steps() == [4, 5, 13, 14]


def test_rollbacks_accumulate(job):
    job.restore((1, 5), "operator", reached=20)
    job.settle()
    job.restore((2, 9), "operator", reached=12)
    job.settle()
    job.restore((2, 7), reached=21)
    assert job.winning_steps() == [21]


def test_persisting_a_diverged_job_does_not_hide_its_rollback(job):
    job.annotate(divergences=(Divergence(8, None, 0, "w"),))
    job.restore((1, 5), "provisional", reached=12)
    assert job.history.rollback is None
    job.restore((1, 5), reached=12)
    assert job.winning_steps() == []
    job.settle()
    job.restore((1, 5), reached=13)  # the same divergence is not skipped again
    assert job.winning_steps() == [13]


@pytest.mark.parametrize("initial_step", [0, 3])
def test_a_rollback_to_the_beginning_keeps_the_first_file(job, initial_step):
    job.annotate(divergences=(Divergence(8, None, 0, "w"),), initial_step=initial_step)
    job.restore(None, reached=12)
    assert job.winning_steps() == list(range(1, initial_step + 1))


@pytest.mark.parametrize("by_old_daemon", [False, True])
def test_only_a_fresh_start_ends_a_rollback(job, by_old_daemon):
    job.restore((1, 5), "operator", reached=12)
    job.restore((1, 5), reached=12, by_old_daemon=by_old_daemon)
    assert job.winning_steps() == []
    job.restore(None, "fresh", reached=12, by_old_daemon=by_old_daemon)
    job.restore((4, 2), reached=12)
    assert job.winning_steps() == list(range(3, 30))


@pytest.mark.parametrize(("is_old_rank_training", "winning"), [(False, [13, 14]), (True, [])])
def test_no_file_wins_if_a_fenced_rank_may_have_written_it(job, is_old_rank_training, winning):
    job.restore((1, 5), "operator", reached=10)
    job.restore((1, 5), reached=10)
    offer = SimpleNamespace(choice="rolled_back", own_step=12, initial_step=0)
    new_rank = SimpleNamespace(rank=0, resume=offer, attempt_id=job.history.token.incarnation, is_training=True)
    old_rank = SimpleNamespace(attempt_id="f" * 32, is_training=is_old_rank_training)
    local_job = SimpleNamespace(
        name="gpt",
        machine=SimpleNamespace(history=job.history),
        clients=SimpleNamespace(
            of_attempt=lambda name, attempt_id: [new_rank], of_job=lambda name: [old_rank, new_rank]
        ),
        annotations=SimpleNamespace(add=lambda epoch: job.history.merge([epoch])),
    )
    record_own_checkpoints(local_job)
    job.restore((3, 8), reached=14)
    assert job.winning_steps() == winning


def test_a_file_that_any_node_has_seen_from_the_old_branch_never_wins(job):
    job.restore((1, 5), "operator", reached=10)
    job.annotate(rollback=structs.replace(job.history.rollback, abandoned_step=12))
    job.settle()
    job.restore((2, 8), reached=14)
    assert job.winning_steps() == [13, 14]


def test_a_return_to_an_abandoned_branch_abandons_the_files_of_the_other(job):
    job.restore(None, "fresh", reached=12)
    job.restore((1, 10), "operator", reached=12)
    job.restore((1, 4), reached=12)  # Step 10 has been lost.
    assert job.winning_steps() == []
