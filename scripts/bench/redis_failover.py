"""Measure the gap in commits when Redis Sentinel fails over during training.

Two nodes train one rank each against a primary, a replica and three Sentinels on loopback. The gap is the longest time
in which no rank learns of a new commit, from the fault until the new primary has committed for two seconds.
"""

from __future__ import annotations

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from _report import Report, make_parser, median

sys.path.append(str(Path(__file__).resolve().parents[2]))

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.redis_sentinel import SentinelService
from scripts.harness.zygote import Zygote

DOWN_AFTER = 5.0
"""The Sentinels' `down-after-milliseconds`, in seconds."""
NODES = ["node-a", "node-b"]
FAULTS = {"kill": "SIGKILL of the primary", "freeze": "SIGSTOP of the primary", "manual": "SENTINEL FAILOVER"}


def fail_over(service: SentinelService, fault: str) -> None:
    """Inject the fault, and return when the new primary has been committing for two seconds."""
    old = service.primary()
    if fault == "manual":
        new = service.fail_over()
    else:
        getattr(old, fault)()
        new = service.wait_for_failover(old)
    with new.client() as client:
        inherited = client.hget("baft:{job}:state", "committed")
        wait_until(lambda: client.hget("baft:{job}:state", "committed") not in (None, inherited), "a commit")
    time.sleep(2.0)


def measure_gap(zygote: Zygote, fault: str) -> float:
    """Return the longest gap in commits in seconds, after checking that the job resumes from its newest commit."""
    with SentinelService(down_after=DOWN_AFTER) as service, Cluster(2, zygote=zygote, redis=service.url) as cluster:
        attempt = cluster.launch(NODES, steps=1_000_000, pause=0.02)
        step, seen_at, gap = attempt.wait_committed(20), time.monotonic(), 0.0
        with ThreadPoolExecutor(1) as pool:
            failover = pool.submit(fail_over, service, fault)
            while not failover.done():
                time.sleep(0.01)
                gap = max(gap, time.monotonic() - seen_at)
                if attempt.committed > step:
                    step, seen_at = attempt.committed, time.monotonic()
            failover.result()
        attempt.kill()
        resumed = cluster.launch(NODES, steps=attempt.committed + 50).finish()
        if resumed < attempt.committed:
            raise RuntimeError(f"the job resumed from step {resumed}, but step {attempt.committed} was committed")
        return gap


def main() -> None:
    """Run the benchmark and print the report."""
    options = make_parser(__doc__ or "").parse_args()
    report = Report("redis_failover")
    rounds = 1 if options.quick else 3
    with Zygote() as zygote:
        for fault in ["manual"] if options.quick else FAULTS:
            gaps = [measure_gap(zygote, fault) for _ in range(rounds)]
            how = f"{FAULTS[fault]}, down-after {DOWN_AFTER:g} s; {min(gaps):.1f} to {max(gaps):.1f} s in {rounds} runs"
            report.add(f"commit_gap_s_{fault}", median(gaps), unit="s", goal=None, better="lower", how=how)
    if options.quick:
        report.note("--quick is a smoke test; these results are not meaningful")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
