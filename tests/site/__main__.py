"""Run a scenario on the simulated site. The same scenario and seed always give the same run."""

import argparse
import sys
import time

from scripts.harness.redis_server import RedisServer
from tests.site.runner import run
from tests.site.scenarios import SCENARIOS

TAIL_LINES = 25
"""How much of a failed run to show without --trace."""


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.site", description=__doc__)
    parser.add_argument("scenario", choices=SCENARIOS, metavar="SCENARIO", help=f"one of {', '.join(SCENARIOS)}")
    parser.add_argument("--seed", type=int, default=0, help="the first seed [0]")
    parser.add_argument("--seeds", type=int, default=1, metavar="N", help="run N seeds [1]")
    parser.add_argument("--trace", action="store_true", help="print the log of all processes")
    arguments = parser.parse_args()
    if arguments.seed < 0 or arguments.seeds < 1:
        parser.error("--seed must be at least 0, and --seeds at least 1")
    failed = False
    with RedisServer(append_only=False) as server:
        for seed in range(arguments.seed, arguments.seed + arguments.seeds):
            began = time.monotonic()
            result = run(arguments.scenario, seed, server)
            failed |= bool(result.returncode)
            *lines, summary = filter(None, result.stdout.splitlines())
            if arguments.trace or result.returncode:
                print(*lines[0 if arguments.trace else -TAIL_LINES :], sep="\n")
            verdict = "FAILED" if result.returncode else "passed"
            print(f"seed {seed} {verdict} in {time.monotonic() - began:.1f} s: {summary}", flush=True)
    return failed


sys.exit(main())
