"""Takes a job of any size through its phases, and counts each node's work in each. `count.py` prints the counts."""

import json
import signal
import statistics
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.site.kernel import Process, kernel
from tests.site.meter import Meter
from tests.site.runner import TIMEOUT
from tests.site.spec import JOB, REFERENCE, TYPICAL, UNATTENDED, Spec
from tests.site.system import real_cpu_time, replace

TRAINING_STEPS = 10
OUTAGE_SECONDS = 25
"""The interim coordinator takes over within about 10 s."""
HANG_TIMEOUT = 30


def _start(site):
    site.wait_for_resume()
    site.wait_for_commit("peer")


def _train(site):
    site.sleep(TRAINING_STEPS * site.spec.step_seconds)


def _status(site):
    from baftd.wire.messages import StatusReply, StatusRequest

    reply = site.members[-1].request(StatusRequest(job=JOB, remains=True, ranks=True))
    assert isinstance(reply, StatusReply), reply


def _write(site):
    step = site.step
    site.members[-1].save()
    assert site.committed["durable"] >= step, f"step {step} was not saved"


def _recover(site):
    """Wait until a new attempt has replicated a sound step. Return the seconds to its first commit, less start-up."""
    began, attempt, oracle = kernel.now, site.attempt, site.oracle

    def has_committed(tier):
        step = site.committed[tier]
        return oracle.lineage[step] > attempt and oracle.is_sound(step)

    site.wait_until(lambda: has_committed("memory"), "a commit of a new attempt")
    seconds = kernel.now - began - site.groups[-2].start_seconds
    site.wait_until(lambda: has_committed("peer"), "a replica of a new attempt")
    return seconds


def _crash(site):
    site.send(signal.SIGKILL, site.ranks[site.spec.ranks_per_node])
    return _recover(site)


def _add_spare(site):
    site.boot()
    site.sleep(2 * site.spec.step_seconds)


def _lose_node(site):
    site.lose(site.members[1])
    if len(site.nodes) < site.spec.nodes:
        site.boot()
    return _recover(site)


def _break_device(site):
    site.inject("ecc", site.members[1], local_rank=0)
    site.boot()
    return _recover(site)


def _hang(site):
    site.inject("hang", rank=1, once=True)
    return _recover(site)


def _diverge(site):
    site.inject("nan", once=True)
    return _recover(site)


def _outage(site):
    site.redis.kill()
    site.sleep(OUTAGE_SECONDS)
    site.redis.start()
    assert site.log.wait_for_next("interim_ended", 60), "Redis has not taken the job back"
    site.wait_for_commit("memory", "peer")


def _preempt(site):
    step = site.step
    site.send(signal.SIGTERM, *(process for node in site.nodes for process in node.processes))
    awaited = [process for node in site.nodes for process in (node.daemon, node.supervisor)]
    site.wait_until(lambda: not any(process.alive for process in awaited), "the exit of the daemons and of baftd run")
    assert site.committed["durable"] >= step, f"step {step} was not saved"
    site.oracle.check_durable_tier(site.nodes[0].settings)


PHASES = {
    "start": _start,
    "training": _train,
    "status": _status,
    "durable": _write,
    "crash": _crash,
    "spare": _add_spare,
    "lost": _lose_node,
    "broken": _break_device,
    "hang": _hang,
    "nan": _diverge,
    "outage": _outage,
    "preemption": _preempt,
}


class Spread(NamedTuple):
    """A count over the nodes that have ranks at the end of a phase."""

    median: float
    most: float
    mean: float
    top_two: float
    """The sum of the two highest. Chance decides whether one node both leads a start and gathers the ranks' states."""


def spread(phase, quantity, kind=None):
    """Summarize one kind of a quantity in a phase's figures, or all its kinds together."""
    kinds = phase["counts"][quantity]
    chosen = kinds.values() if kind is None else [kinds.get(kind, {})]
    amounts = [sum(by_node.get(node, 0) for by_node in chosen) for node in phase["nodes"]]
    return Spread(statistics.median(amounts), max(amounts), statistics.fmean(amounts), sum(sorted(amounts)[-2:]))


@dataclass(frozen=True)
class Census:
    """A typical unattended job under `baftd run --nnodes`. `runner.measure` runs it."""

    nodes: int
    phases: tuple[str, ...] = tuple(PHASES)
    """Keys of `PHASES`. The first is "start", and "preemption" can only be the last."""
    changes: dict = field(default_factory=dict)
    """Fields of `Spec`."""
    settings: dict[str, str] = field(default_factory=dict)

    @property
    def spec(self):
        fields = {
            "nodes": self.nodes, "nnodes": (self.nodes, self.nodes), "ranks_per_node": 1, "start_seconds": 5,
            "floats": True, "health_check": False, "hang_timeout": HANG_TIMEOUT,
            "settings": UNATTENDED | {"durable_every": "1 h"} | self.settings,
        }  # fmt: skip
        return Spec(**REFERENCE | TYPICAL | fields | self.changes)

    @property
    def timeout(self):
        """Real seconds for the run."""
        return max(TIMEOUT, 60 * self.nodes)

    def run(self, site):
        meter, losses, phases = Meter(site), _Losses(site), {}
        for name in self.phases:
            if phases:
                _wait_for_middle_of_step(site)
                meter.take()
            site.log.add("PHASE", phase=name)
            began, first_step = kernel.now, site.step
            recovery_seconds = PHASES[name](site)
            phases[name] = {
                "seconds": kernel.now - began,
                "recovery_seconds": recovery_seconds,
                "steps": [*range(first_step + 1, site.step + 1)],
                "nodes": [node.name for node in site.members],
                "counts": meter.take(),
            }
        if "preemption" not in phases:
            _wait_for_middle_of_step(site)
        figures = {
            "phases": phases,
            "cpu_seconds": real_cpu_time(),
            "peers": statistics.median(len(peers) for peers in meter.all_peers.values()),
            "false_losses": sorted(losses.false),
            "detection_seconds": losses.detection_seconds(),
            "uncommitted_steps": _uncommitted(site, phases["training"]["steps"]) if "training" in phases else None,
        }
        print("figures", json.dumps(figures))


def _wait_for_middle_of_step(site):
    """Let every phase begin at the same point of a step, at any size."""
    step = site.step
    site.wait_until(lambda: site.step > step, "the end of a step")
    site.sleep(site.spec.step_seconds / 2)


def _uncommitted(site, steps):
    committed = {event.fields["step"] for event in site.log.find("committed", tier="memory")}
    return [step for step in steps if step not in committed]


class _Losses:
    """Watches which nodes a daemon declares lost, and which the roster lists as lost."""

    def __init__(self, site):
        from baftd.coordination.redis_jobs import RedisJobs

        def execute(jobs, job, command, arguments, real=RedisJobs.execute):
            if command == "lost":
                self._add([name for name, *_ in arguments["nodes"]])
            return real(jobs, job, command, arguments)

        self._site = site
        self._detected_at = {}
        self.false = set()
        """The names of those that were running."""
        replace(RedisJobs, execute=execute)
        Process("watcher", None, self._watch_roster)

    def detection_seconds(self):
        """Return the longest time from a real loss to its detection, or None if there was none."""
        lost_at = {event.fields["lost"]: event.time for event in self._site.log.find("FAULT") if "lost" in event.fields}
        return max((self._detected_at[name] - at for name, at in lost_at.items()), default=None)

    def _add(self, lost):
        for name in lost:
            self._detected_at.setdefault(name, self._site.log.elapsed)
        running = {node.name for node in self._site.nodes if node.daemon.alive and node.supervisor.alive}
        self.false |= running.intersection(lost)

    def _watch_roster(self):
        while True:
            if any(node.member and node.member.roster for node in self._site.nodes):
                self._add(self._site.roster.lost)
            kernel.sleep(0.2)
