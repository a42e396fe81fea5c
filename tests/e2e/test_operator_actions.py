"""Property: no sequence of operator actions loses a protected checkpoint.

Real daemons and trainers run seeded random actions. After each one, every job's newest finite step and all pinned,
milestone and abandoned checkpoints must be listed. At the end each is restored and its weights are compared.
"""

import random
import secrets
from dataclasses import dataclass, field

import pytest

from tests.support.deployment import deploy

pytestmark = pytest.mark.slow

MILESTONE = 4
ACTIONS = ("train", "crash", "diverge", "restore", "fresh", "fork", "pin", "gc", "second_job", "restart")


@dataclass
class Job:
    name: str
    tip: tuple | None = None
    """The (epoch, step) that the next run must resume from."""
    values: dict = field(default_factory=dict)
    """(epoch, step) -> weight, for every finite checkpoint seen."""
    protected: set = field(default_factory=set)


class Operator:
    def __init__(self, site, rng):
        self.site, self.rng = site, rng
        self.jobs = [Job("job")]

    def run(self, job, *, end, fresh=False, diverge=False):
        start, value = (0, 0) if fresh or job.tip is None else (job.tip[1], job.values[job.tip])
        last, seed = start + self.rng.randint(1, 4), 1000 * self.rng.randrange(1000)
        until = last + 3 * diverge
        save = [step for step in range(start + 1, until + 1) if self.rng.random() < 0.5]
        poison = (0, last + 1, until + 1, "nan", None)
        result = self.site.train(job=job.name, until=until, seed=seed, save=save, end=end, fresh=fresh, poison=poison)
        assert not result.error
        assert (result.start, result.value) == (start, value)
        epoch = max(self.site.rows(job.name))[0]
        job.values |= {(epoch, step): seed + step for step in range(start + 1, last + 1)}
        job.protected |= {(epoch, step) for step in save if step % MILESTONE == 0}
        job.tip = (epoch, last)

    def choose(self, job):
        """Pick a checkpoint that no retention pass still in progress can remove."""
        return self.rng.choice(sorted({job.tip, *job.protected} & job.values.keys()))

    def train(self, job):
        self.run(job, end="finish")

    def crash(self, job):
        self.run(job, end="crash")

    def diverge(self, job):
        self.run(job, end=self.rng.choice(["crash", "finish"]), diverge=True)

    def fresh(self, job):
        abandoned = job.tip
        self.run(job, end="crash", fresh=True)
        assert abandoned in self.site.rows(job.name)

    def restore(self, job, checkpoint=None):
        previous, job.tip = job.tip, checkpoint or self.choose(job)
        self.site.cli("restore", "--step", job.tip[1], "--epoch", job.tip[0], job=job.name)
        rows = self.site.rows(job.name)
        assert previous in rows
        # What is back on the lineage is subject to ordinary retention again.
        job.protected = {key for key in job.protected if is_protected(rows[key])}

    def fork(self, job):
        epoch, step = self.choose(job)
        name = f"fork{len(self.jobs)}"
        self.site.cli("fork", "--step", step, "--epoch", epoch, "--as", name, job=job.name)
        (tip,) = self.site.rows(name)
        assert tip[1] == step
        self.jobs.append(Job(name, tip, {tip: job.values[epoch, step]}))

    def pin(self, job):
        epoch, step = self.choose(job)
        self.site.cli("pin", step, "--epoch", epoch, job=job.name)
        job.protected.add((epoch, step))

    def gc(self, job):
        self.site.cli("gc", job=self.rng.choice([job.name, None]), code=None)

    def second_job(self, _):
        self.jobs.append(Job(f"other{len(self.jobs)}"))
        self.crash(self.jobs[-1])

    def restart(self, _):
        self.site.restart()

    def check(self):
        for job in self.jobs:
            rows = self.site.rows(job.name)
            assert {job.tip, *job.protected} <= rows.keys(), job.name
            job.protected |= {key for key, row in rows.items() if is_protected(row)}


def is_protected(row):
    return "durable" in row["tiers"] and (row["state"] == "abandoned" or row["pins"] or row["step"] % MILESTONE == 0)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("kind", "seed"),
    [
        ("single", 1),
        ("tight_memory", 2),
        ("cluster", 3),
        *(pytest.param(kind, None, marks=pytest.mark.full) for kind in ["single", "tight_memory", "cluster"] * 5),
    ],
)
@pytest.mark.sample(1)
def test_protected_checkpoints_survive(node_zygote, kind, seed):
    seed = secrets.randbits(32) if seed is None else seed
    print("seed", seed)
    rng = random.Random(seed)
    with deploy(kind, node_zygote, durable_keep="1", durable_keep_every=f"{MILESTONE} steps") as site:
        operator = Operator(site, rng)
        operator.crash(operator.jobs[0])
        for action in rng.sample(ACTIONS * 2, 2 * len(ACTIONS)):
            job = rng.choice([operator.jobs[0], rng.choice(operator.jobs)])
            print(action, job.name, job.tip)
            getattr(operator, action)(job)
            operator.check()
        for job in operator.jobs:
            assert site.train(job=job.name).value == job.values[job.tip]
            for checkpoint in sorted(job.protected & job.values.keys()):
                operator.restore(job, checkpoint)
                assert site.train(job=job.name).value == job.values[checkpoint]
