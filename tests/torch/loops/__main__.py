"""Compare generated PyTorch training scripts, killed and resumed, with runs that do not use baftd."""

from __future__ import annotations

import argparse
import gc
import os
import sys
import warnings
from collections import Counter
from contextlib import closing

import torch

from baftd.wire.messages import RemoveRequest
from scripts.harness.daemon import Daemon, RunDirs
from tests.torch.generator.__main__ import parse_seeds
from tests.torch.loops.cases import draw_case
from tests.torch.loops.source import write_script
from tests.torch.loops.trial import EQUAL, EQUAL_AFTER_ADVICE, Wrong, run_trial


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.torch.loops", description=__doc__)
    parser.add_argument("seeds", nargs="+", type=parse_seeds, help="a seed, or FIRST:END, which excludes END")
    parser.add_argument("--show", action="store_true", help="print the scripts instead of running them")
    arguments = parser.parse_args()
    cases = [draw_case(seed) for seeds in arguments.seeds for seed in seeds]
    if arguments.show:
        print(*map(write_script, cases), sep="\n")
        return 0

    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    gc.freeze()
    outcomes = Counter[str]()
    # The steps are so short that the default interval would leave a kill nothing to resume from.
    with closing(RunDirs(interval="1 step", log_level="warning")) as dirs:
        daemon = Daemon(dirs).start()
        environ = dirs.environ()
        os.environ.clear()
        os.environ.update(environ)
        for case in cases:
            try:
                outcomes[run_trial(case, dirs.base)] += 1
            except Wrong as wrong:
                summary, details = wrong.args
                outcomes[summary] += 1
                print(f"{summary}: {case}\n    {details}", flush=True)
            daemon.request(RemoveRequest(job=f"seed-{case.seed}"))
    for outcome, count in outcomes.most_common():
        print(f"{outcome:<60}{count:>6} of {len(cases)}")
    return 0 if outcomes.keys() <= {EQUAL, EQUAL_AFTER_ADVICE} else 1


if __name__ == "__main__":
    sys.exit(main())
