"""Compare generated MindSpore data pipelines with runs without baftd."""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

from scripts.harness.daemon import ROOT, RunDirs
from tests.mindspore.pipelines.cases import draw_case
from tests.mindspore.pipelines.runner import open_runner


def parse_seeds(text: str) -> range:
    first, _, end = text.partition(":")
    return range(int(first), int(end) if end else int(first) + 1)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mindspore.pipelines", description=__doc__)
    parser.add_argument("seeds", type=parse_seeds, nargs="+", help="N, or FIRST:END without END")
    parser.add_argument("--source", type=Path, default=ROOT, help="the source tree from which trainers import baftd")
    arguments = parser.parse_args()
    seeds = [seed for span in arguments.seeds for seed in span]
    exact = Counter[str]()
    failed = set()
    with closing(RunDirs()) as dirs, open_runner(dirs, arguments.source.resolve()) as runner:
        for seed in seeds:
            case = draw_case(seed)
            for name, outcome in runner.run(case).items():
                exact[name] += outcome.is_exact
                print(seed, name, "exact" if outcome.is_exact else "differs", *sorted(outcome.claims), flush=True)
                for fault in outcome.faults:
                    failed.add(seed)
                    print(f"  FAULT {seed} {name}: {fault}")
            if seed in failed:
                print(f"  {case}")
    print(f"Of {len(seeds)} seeds, {exact['healthy']} are exact without failures and {exact['resumed']} with them.")
    print(f"{len(failed)} failed: {sorted(failed)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
