"""A command that succeeds without its last step. tests/site/scenarios/unsaved.py has the cases with several nodes."""

import sys
from contextlib import closing

import numpy as np
import pytest

from baft_client import attach_arrays
from baftd.run.last_step import ExpectedStep
from baftd.supervision.rank_state import Phase, RankResult, RankState
from scripts.harness.daemon import ROOT, Daemon
from tests.support.check import ONE_KILL, check_environment, run_check

pytestmark = pytest.mark.timeout(400)
slow, full = pytest.mark.slow, pytest.mark.full
TORCH_JOB = str(ROOT / "tests/support/programs/unsaved_torch_job.py")
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
DIFFERING_RANKS = [*TORCHRUN, "--nproc-per-node=2", TORCH_JOB, "differs"]
ARRAY_JOB = """
import os, sys, numpy, baft_client
os.environ["BAFTD_ACCEPT"] = "state_not_savable"  # train on, like a job that is past its first steps
quirk, weights, extra = sys.argv[1], numpy.zeros(64), {}
with baft_client.attach_arrays("demo", {"w": weights}, extra=lambda: extra, load_extra=extra.update) as ckpt:
    for step in range(ckpt.resume() + 1, 8):
        with ckpt.update():
            weights += numpy.nan if (quirk, step) in (("nan", 7), ("first_nan", 1)) else 1
        if quirk == "unsavable" and step > 4:
            extra["handle"] = object()
        ckpt.step()
        if step == 2 and quirk != "averages_without_checkpoint":
            ckpt.save()
    if quirk.startswith("averages"):
        weights /= 2
"""
LIGHTNING_JOB = """
import lightning, torch
from baft_torch.integrations.lightning import BaftCallback
class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 2)
    def training_step(self, batch, index):
        if index == 1:
            callback.request_save()
        self.trainer.should_stop = index == 6
        return self.layer(batch).sum()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)
callback = BaftCallback("demo")
trainer = lightning.Trainer(callbacks=[callback], accumulate_grad_batches=2, max_epochs=1, logger=False)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(20, 2)))
"""
DCP_JOB = """
import contextlib, torch, torch.distributed.checkpoint as dcp
from baft_torch.integrations.dcp import CheckpointStore
with CheckpointStore("demo") as store:
    dcp.save({"w": torch.ones(4)}, storage_writer=store.writer(2))
    with contextlib.suppress(dcp.CheckpointException):
        dcp.save({"w": torch.ones(4), "f": lambda: 0}, storage_writer=store.writer(7))
"""


def rank(step, result=None, *, epoch=1, phase=Phase.FINISHED, resumed=0):
    return RankState("demo", "", 0, 2, 1, phase, step, resumed, epoch, result=result)


@pytest.mark.parametrize(
    ("ranks", "needed"),
    [
        pytest.param([], 0, id="spare"),
        pytest.param([rank(5, resumed=5)], 0, id="nothing-trained"),
        pytest.param([rank(5), rank(6)], 6, id="uneven-ranks"),
        pytest.param([rank(5, phase=Phase.LEFT), rank(6, phase=Phase.LEFT)], 5, id="interrupted"),
        pytest.param([rank(2), rank(6, epoch=2)], 6, id="restarted-by-the-launcher"),
        pytest.param([rank(6), rank(4, epoch=2, resumed=4)], 6, id="reopened-to-read"),
        pytest.param([rank(6, RankResult(6, 1))], 1, id="optional"),
        pytest.param([rank(6, RankResult(6, 1)), rank(6, RankResult(6, 6))], 6, id="optional-on-one-rank"),
        pytest.param([rank(6, RankResult(6, 6, final_step=6))], 0, id="removed-after-finish"),
        pytest.param([rank(6, RankResult(6, 6, fenced="why"))], None, id="fenced"),
        pytest.param([rank(6, RankResult(6, 6, fenced="why")), rank(6, epoch=2, resumed=6)], 6, id="fenced-itself"),
    ],
)
def test_the_oldest_checkpoint_that_is_enough(ranks, needed):
    assert next(filter(ExpectedStep(ranks).is_met_by, range(10)), None) == needed


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("arguments", "status", "reason"),
    [
        pytest.param(["-c", ARRAY_JOB, "nan"], 5, "'w' on rank 0 is non-finite", id="nan", marks=slow),
        pytest.param(["-c", ARRAY_JOB, "first_nan"], 5, "'w' on rank 0 is non-finite", id="first-nan", marks=slow),
        pytest.param([TORCH_JOB, "nan"], 5, "is non-finite", id="torch-first-nan", marks=full),
        pytest.param(["-c", ARRAY_JOB, "unsavable"], 5, "handle", id="unsavable", marks=full),
        pytest.param(["-c", ARRAY_JOB, "averages"], 0, "has changed", id="averages", marks=slow),
        pytest.param(["-c", ARRAY_JOB, "averages_without_checkpoint"], 5, "has changed", id="nothing", marks=full),
        pytest.param([TORCH_JOB, "accumulates"], 0, "accumulation", id="torch-accumulates", marks=full),
        pytest.param([TORCH_JOB, "averages"], 0, "has changed", id="torch-averages", marks=full),
        pytest.param([TORCH_JOB, "never_steps"], 5, "Call ckpt.step()", id="torch-never-steps", marks=full),
        pytest.param(DIFFERING_RANKS[1:], 5, "differ", id="torch-differs", marks=full),
        pytest.param(["-c", LIGHTNING_JOB], 0, "has advanced past", id="lightning-accumulates", marks=full),
        pytest.param(["-c", DCP_JOB], 5, "pickle", id="dcp", marks=full),
    ],
)
def test_run_gives_the_reason(launch, run_dirs, cli, arguments, status, reason):
    flags = (f"--durable-dir={run_dirs.durable}", "--max-restarts=0")
    run = launch([sys.executable, *arguments], *flags, env={"BAFTD_INTERVAL": "1000 steps"})
    assert run.process.wait(360) == status, run.output
    trainers, _, conclusion = run.output.rpartition("\nbaftd: ")
    assert reason in trainers
    assert reason in conclusion
    shown = " ".join(cli("status", f"--run-dir={run_dirs.run}")[1].split())
    assert (reason in shown) == bool(status), shown


@full
def test_placeholders_do_not_fail_a_run(launch, run_dirs):
    run = launch([sys.executable, TORCH_JOB, "placeholders"], f"--durable-dir={run_dirs.durable}")
    assert run.process.wait(360) == 0, run.output
    assert "step 7 of job demo is durable" in run.output


@full
@slow
def test_a_fenced_survivor_does_not_fail_a_finished_run(launch, run_dirs):
    with (
        Daemon(run_dirs, durable_dir=str(run_dirs.durable)),
        closing(attach_arrays("demo", {"w": np.zeros(64)}, settings=run_dirs.settings())) as survivor,
    ):
        survivor.resume()
        survivor.step()
        survivor.save(durable=False)
        run = launch([sys.executable, "-c", ARRAY_JOB.replace("resume()", "resume(takeover=True)"), ""])
        assert run.wait() == 0, run.output
        assert "step 7 of job demo is durable" in run.output


@full
def test_a_trainer_that_run_cannot_watch_is_judged_by_its_daemon(launch, run_dirs):
    command = ["env", "-u", "BAFT_RUN_DIR", sys.executable, "-c", ARRAY_JOB, "unsavable"]
    run = launch(command, f"--durable-dir={run_dirs.durable}", "--job=demo")
    assert run.wait() == 5
    assert "handle" in run.output.splitlines()[-1]


@full
@pytest.mark.parametrize(
    ("command", "reason"),
    [
        pytest.param([sys.executable, "-c", ARRAY_JOB, "unsavable"], "handle", id="skipped"),
        pytest.param(DIFFERING_RANKS, "differ", id="quarantined"),
    ],
)
def test_check_gives_the_reason_instead_of_checking_the_saved_steps(command, reason):
    checked = run_check(command, options=ONE_KILL, env=check_environment())
    assert checked.code == 1, checked.err
    assert reason in checked.err.partition("could not save step 5 or any later one: ")[2], checked.err
