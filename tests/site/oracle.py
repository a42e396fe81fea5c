"""The safety invariants, checked against what the ranks computed and what the daemons announced.

- A rank loads exactly the bytes of the step that it resumes from (see `trainer.py`), and all ranks load the same.
- No abandoned step is restored, and no epoch is given to two attempts.
- A restart finds the newest committed step. If one node has lost its memory, it finds the newest replicated step, and
  in any case the newest durable one. A node that a spare has replaced counts as lost while it does not answer.
  Steps that are not finite do not count, nor do rounds that leave out a node, nor steps whose transfer is too slow.
- Nothing is quarantined, unless the scenario makes replicas differ. Steps that are then in doubt count as absent.
- Every complete durable checkpoint holds the right bytes, and the newest one is never deleted.
- A daemon never calls a job healthy after a quarantined step, or three aborted ones, that no commit has followed.
- A daemon never calls a job healthy while the loss of a node would cost over five minutes, and far more than usual.
- `baftd run` exits with 0 only if the last step is finite and stored in the most durable tier.
- If the last step was quarantined, `baftd run` and every rank that finishes print the daemon's reason.
"""

import asyncio
import re
from collections import defaultdict

import numpy as np

from baftd.inspection.health import job_health
from baftd.storage.base.interface import BufferSink
from baftd.storage.factory import open_tier
from tests.site.kernel import kernel
from tests.site.spec import JOB
from tests.site.trainer import has_defect, weights

DIVERGED = ("nan", "overflow")
MAX_HEALTHY_EXPOSURE = 330
"""Seconds of training that only one node has: five minutes, and the time that a daemon takes to learn of a step."""
UNUSUAL = 3
"""That limit is at least this many times the job's usual exposure, which is long for a large job."""


def _without_numbers(text):
    return re.sub(r"\d+", "#", text).rstrip(".")


class Oracle:
    def __init__(self, spec):
        self._spec = spec
        self.damaged = set()
        """The steps whose bytes the scenario has overwritten."""
        self.lineage = [0]
        """For each step, the attempt that computed it."""
        self._protected = 0
        """The newest step that survives the loss of any node."""
        self._usual_exposure = None
        """The `_exposure` when the first replicas were complete."""
        self.committed = {"memory": 0, "peer": 0, "durable": 0}
        self._finite = dict(self.committed)
        self.resumes = {}
        """The `Resumed` of each attempt."""
        self._attempts = {}
        """By epoch."""
        self._floors = {}
        self._selected = None
        self._members = []
        self._losses = 0
        self._losses_before = {}
        """For each attempt, the number of nodes that had lost their memory when it began to resume."""
        self._silent = {}
        self._failed_steps = defaultdict(set)
        """For each daemon and epoch, the steps that have failed since the last commit."""
        self._left_out = set()
        self._too_slow = range(0)
        self._doubted = range(0)
        self._quarantine_reasons = defaultdict(set)
        """By step. Each daemon may name other ranks."""
        self._printed = defaultdict(str)
        """The output of each `baftd run`."""

    def is_sound(self, step):
        """Return whether a step of the current lineage is finite, and equal on all replicas."""
        return not any(has_defect(self._spec, defect, self.lineage[step], step) for defect in (*DIVERGED, "differ"))

    def _has_diverged(self, step):
        return any(has_defect(self._spec, defect, self.lineage[step], step) for defect in DIVERGED)

    def _has_differed(self, step):
        return any(has_defect(self._spec, "differ", attempt, step) for attempt in self.resumes)

    def on_memory_lost(self):
        self._losses += 1

    def on_members(self, nodes):
        """If ranks move during overflows, their good slots stay behind. The replicas of a good step must remain."""
        step = self.committed["memory"]
        if self._members != nodes and has_defect(self._spec, "overflow", self.lineage[step], step):
            self._finite["memory"] = self._finite["peer"]
        self._members = nodes

    def on_rollback(self, step):
        self._selected = step

    def on_event(self, event):
        process, fields = kernel.process, event.fields
        if process.name == "daemon" and event.name in ("dead", "quarantined", "committed"):
            self._on_decision(event)
        if event.name == "quarantined":
            self._quarantine_reasons[fields["step"]].add(_without_numbers(fields["why"]))
            if "hold the same ranges" in fields["why"]:  # The daemon then asks the other node for the tensor's name.
                self._quarantine_reasons[fields["step"]].add("the replicas of 'w#'")
            if not self._has_differed(fields["step"]) and fields["step"] not in self.damaged:
                kernel.errors.append(f"an intact checkpoint was quarantined: {event}")
        elif event.name == "steps_in_doubt":
            assert self._has_differed(fields["before"]), f"equal replicas were doubted: {event}"
            self._doubted = range(fields["first"], fields["before"])
        elif event.name == "left_out_of_replication":
            self._left_out.add(process.node)
        elif event.name == "rejoined_replication":
            self._left_out.discard(process.node)
        elif event.name == "slow_transfer_avoided":
            self._too_slow = range(fields["instead"] + 1, fields["step"] + 1)
        elif event.name == "run":
            self._printed[process] += fields["text"]
        elif event.name == "finished" and process.name != "daemon":
            self._check_reason(fields["note"])
        elif event.name in ("committed", "durable"):
            tier, step = event.fields.get("tier", "durable"), event.fields["step"]
            if self.lineage[step : step + 1] == [self._attempts[event.fields["epoch"]]]:
                self.committed[tier] = max(self.committed[tier], step)
                is_partial = tier == "peer" and self._left_out
                if tier == "peer" and self._usual_exposure is None:
                    self._usual_exposure = self._exposure
                if tier != "memory" and not is_partial:
                    self._protected = max(self._protected, step)
                if not self._has_diverged(step) and not is_partial:
                    self._finite[tier] = max(self._finite[tier], step)

    @property
    def _exposure(self):
        """The seconds of training that the loss of the worst node would cost."""
        return (len(self.lineage) - 1 - self._protected) * self._spec.step_seconds

    def _is_exposed(self, settings):
        replicates = self._spec.nodes > 1 and settings.redundancy != "none"
        return replicates and self._exposure > max(MAX_HEALTHY_EXPOSURE, UNUSUAL * (self._usual_exposure or 0))

    def _on_decision(self, event):
        service = kernel.process.node.service
        epoch = service.jobs[JOB].machine.history.epoch
        failed = self._failed_steps[service, epoch]

        def is_called_healthy():
            status = service.queries.reporter.local_status()
            return [job.epoch for job in status.jobs] == [epoch] and job_health(status, JOB) == "healthy"

        def check_status():
            if failed and is_called_healthy():
                kernel.errors.append(f"the job is called healthy after {event}")

        def check_exposure():
            if is_called_healthy():
                kernel.errors.append(f"the job is called healthy, but a node's loss costs {self._exposure:.0f} s")

        if event.fields["step"] in self.damaged and event.fields["step"] < self.committed["memory"]:
            return  # A commit has already followed it.
        if event.name != "committed":
            failed.add(event.fields["step"])
            if event.name == "quarantined" or len(failed) >= 3:
                asyncio.get_running_loop().call_soon(check_status)
        elif event.fields["tier"] == "memory":
            failed.clear()
            if self._is_exposed(kernel.process.node.settings):
                asyncio.get_running_loop().call_soon(check_exposure)

    def _check_reason(self, text):
        reasons = self._quarantine_reasons[self._spec.steps]
        if reasons and not any(reason in _without_numbers(text) for reason in reasons):
            kernel.errors.append(f"{kernel.process.name} printed {text!r}, without any of {reasons}")

    def on_run_exit(self, status, settings):
        self._check_reason(self._printed[kernel.process])
        if not status:
            step, saved = len(self.lineage) - 1, self.committed["durable" if settings.durable_place else "memory"]
            assert saved == step, f"baftd run has succeeded with step {saved} saved, but {step} trained"
            assert not self._has_diverged(step), "baftd run has succeeded with a diverged step"

    def on_resume(self, attempt, silent=0):
        self._silent.setdefault(attempt, silent)
        self._floors.setdefault(attempt, dict(self._finite))
        self._losses_before.setdefault(attempt, self._losses)

    def on_restored(self, attempt, resumed, origin):
        step, first = resumed.step, self.resumes.setdefault(attempt, resumed)
        assert step == first.step, f"the ranks of attempt {attempt} resumed from steps {first.step} and {step}"
        assert self._attempts.setdefault(resumed.epoch, attempt) == attempt, f"epoch {resumed.epoch} was opened twice"
        assert self.lineage[step : step + 1] == [origin], f"step {step} of attempt {origin} had been abandoned"
        if first is not resumed:
            return
        selected, self._selected = self._selected, None
        assert selected in (None, step), f"resumed from step {step}, although an operator has selected {selected}"
        for tier, tolerated in (("memory", 0), ("peer", 1), ("durable", np.inf)):
            floor = self._floors[attempt][tier]
            is_too_slow = tier != "durable" and floor in self._too_slow
            if step < floor and floor not in self._doubted and selected is None and not is_too_slow:
                losses = self._losses - self._losses_before[self.lineage[floor]] + self._silent[attempt]
                assert losses > tolerated, f"resumed from step {step}, although the {tier} tier had step {floor}"
            if step < self._finite[tier]:
                self._finite[tier] = 0
            if step < self.committed[tier]:
                self.committed[tier] = self._finite[tier]
        del self.lineage[step + 1 :]
        self._protected = min(self._protected, step)
        self._left_out.clear()
        self._too_slow = range(0)
        if not self._spec.defect:  # an injected fault may not recur
            self._quarantine_reasons.clear()

    def on_step(self, attempt, step):
        if attempt == max(self.resumes) and step == len(self.lineage):
            self.lineage.append(attempt)

    def check_durable_tier(self, settings):
        """Read every checkpoint back, and return their steps. No daemon may be running."""
        tier, image = open_tier(settings, cluster=bool(settings.redis)), bytearray(2 * self._spec.shard_bytes)
        complete = [stored for stored in tier.list(JOB) if stored.state == "complete"]
        is_shared = self._spec.data_parallel or self._spec.twins > 1
        for stored in (one for one in complete if one.checkpoint.step not in self._doubted):
            checkpoint, words = stored.checkpoint, []
            for rank in range(stored.world):
                tier.fetch(JOB, checkpoint, rank, BufferSink(memoryview(image)))
                words.append(np.frombuffer(image, np.int64).copy())
            for rank in range(stored.world):  # deduplication spreads a rank's tensors over the shards
                expected = weights(self._spec, self._attempts[checkpoint.epoch], checkpoint.step, rank)
                assert np.isin(expected, words if is_shared else words[rank]).all(), (
                    f"rank {rank} of {checkpoint} has wrong bytes"
                )
        steps = [stored.checkpoint.step for stored in complete]
        assert max(steps, default=0) >= self.committed["durable"], f"the durable tier has only steps {steps}"
        return steps
