"""Serves `scripts/bench/real_size.py`, which passes its options as one JSON argument and reads JSON back."""

import json
import sys
from pathlib import Path

from scripts.harness.redis_server import RedisServer
from tests.site.measurement import Measurement
from tests.site.runner import measure


def main(seed=0, log=None, processes=False, **fields):
    site = Measurement(**fields)
    with RedisServer(append_only=False) as server:
        figures = measure(site, seed, server, log and Path(log), processes=processes)
    return {"figures": figures | site.plan_ratios(figures), "site": str(site), "is_reference": site == Measurement()}


if __name__ == "__main__":
    print(json.dumps(main(**json.loads(sys.argv[1]))))
