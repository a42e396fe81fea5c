"""Print what the cost estimators of release 0.2.0 return for a fixed series of steps, as JSON."""

import json
import random
from dataclasses import astuple, replace

from baftd.pipeline.events import Event, EventKind
from baftd.pipeline.host_planner import HostRankPlanner
from baftd.pipeline.job_costs import JobCostEstimator
from baftd.pipeline.ladder import Option
from baftd.pipeline.pacing import RankPlan
from baftd.pipeline.records import RankSetup, StepRecord
from baftd.pipeline.timeline import Step

MS, NBYTES = 10**6, 10**8
OPTION = Option("overlap", RankPlan(), 0.01, 0.02, 0.03, 0.0, 0.0, 0.4)


def add_step(estimator, ranks, number, noise, slowdown, on_device):
    """Record two operations per rank. Every third step copies during both, and every 31st has a long stall."""
    copied, begun = number % 3 == 0, number * 300 * MS
    length = int(100 * MS * (1 + 0.02 * noise.random() + slowdown * copied))
    stall = 40 * MS if number % 31 == 0 else MS * copied
    for rank in ranks:
        spans = [(begun + micro * length, begun + (micro + 1) * length) for micro in range(2)]
        events = [Event(EventKind.FORWARD, rank.setup.rank, micro, *span) for micro, span in enumerate(spans)]
        for kind, (begin, _) in zip((EventKind.COPY_INSIDE, EventKind.COPY_OUTSIDE), spans, strict=True):
            events += [Event(kind, -1, 0, begin, begin + (20 + 10 * rank.setup.rank) * MS, NBYTES // 2)] * copied
        record = StepRecord(rank.setup.rank, number, begun, 2 * length + stall, copied=copied, held_ns=stall)
        timed = rank.add(record, Step.of(record.rank, number, begun, record.period, events))
        estimator.add(record.rank, timed, len(ranks), on_device=on_device)


def estimates(slowdown, on_device):
    """Yield the results of every 30th step. Snapshots change their size at step 120, and a rank registers at 180."""
    estimator, noise = JobCostEstimator(), random.Random(0)
    ranks = [HostRankPlanner(RankSetup(rank, NBYTES)) for rank in range(2)]
    for number in range(1, 241):
        add_step(estimator, ranks, number, noise, slowdown, on_device)
        if number % 10:
            continue
        estimate = estimator.estimate(ranks, on_device=on_device)
        error = estimator.error(estimate, replace(OPTION, inside=number / 1000), 0.2, on_device=on_device)
        if number % 30 == 10:
            yield [*astuple(estimate), error, estimator.paired_steps, on_device and estimator.device.contradicted]
        estimator.restart_if_changed(dict.fromkeys(range(2), (NBYTES * (1 + (number >= 120)), OPTION)), estimate)
        if number == 180:
            estimator.forget_rank(1)


cases = {"host": (0.05, False), "free copies": (0.0, False), "device": (0.0, True), "slow device": (0.05, True)}
print(json.dumps({name: list(estimates(*case)) for name, case in cases.items()}))
