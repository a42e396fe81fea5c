"""Print the steps at which the governor notices a hidden cost, for scripts/bench/device.py.

Usage: python -m tests.scheduling.hidden_cost STEP_SECONDS COST NOISE SEEDS
"""

import json
import sys
from math import inf

from tests.scheduling.device_trainer import GB, DeviceJob, DeviceRun

MAX_STEPS = 1000


def find_noticed_step(step_seconds, cost, noise, seed):
    """Return the first step at which the reported overhead is within a factor of two of the true one."""
    run = DeviceRun(DeviceJob(11 * GB, step_seconds, slowdown=cost * step_seconds, noise=noise, seed=seed))
    for step in range(1, MAX_STEPS):
        interval = run.steps(1).cadence.at(step).every
        if 0.5 <= run.governor.reported_overhead(interval).total / (cost / interval) <= 2:
            return step
    return inf


def main():
    step_seconds, cost, noise = map(float, sys.argv[1:4])
    seeds = range(int(sys.argv[4]))
    print(json.dumps([find_noticed_step(step_seconds, cost, noise, seed) for seed in seeds]))


if __name__ == "__main__":
    main()
