"""Roll a job back as an operator does."""

from baftd.wire.messages import RestoreReply, RestoreRequest
from scripts.harness.daemon import Daemon

ABANDONED = "own_checkpoint_abandoned"


def roll_back(daemon: Daemon, job: str, step: int) -> None:
    reply = daemon.request(RestoreRequest(job=job, step=step, force=True), timeout=60)
    assert isinstance(reply, RestoreReply), reply
    assert reply.step == step
