"""Benchmark the daemon's digest and allocation of a slot, per thread and in two threads.

Takes about 40 seconds. The baseline is the digest of release 0.3.0, which is still used without the native module:
`preadv` into a small buffer, and the xxhash package. The results for two threads need two idle cores.
"""

from __future__ import annotations

import random
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from _report import Report, interleave, make_parser, median, ratio, timed

from baftd.checkpoint.serialization.shard import CHUNK
from baftd.memory import freeing, memory_file
from baftd.memory.slot_file import SlotFile
from baftd.system.threads import ThreadBudget


def cpu_seconds(work: Callable[[], object]) -> float:
    """Return the CPU time that `work` takes, including that in the kernel."""
    start = time.process_time()
    work()
    return time.process_time() - start


def measure_digest(report: Report, slot: SlotFile, rounds: int) -> None:
    """Add the rates of the digest, and of unmapping the slot afterwards."""
    rng, chunks = random.Random(0), [(offset, CHUNK) for offset in range(0, slot.capacity, CHUNK)]
    for offset, length in chunks:
        slot.pwrite(rng.randbytes(length), offset)
    expected = slot._read_and_digest(chunks)

    def digest(file: SlotFile, threads: int = 1) -> None:
        if file.digest_chunks(chunks, threads=ThreadBudget(threads)) != expected:
            raise SystemExit("the digests differ from those of the baseline.")

    def unmap() -> float:
        with slot.duplicate() as file:
            file.keep_mapped()
            digest(file)
            return cpu_seconds(file.close) + cpu_seconds(freeing.wait_until_freed)

    with slot.duplicate() as kept:
        kept.keep_mapped()
        methods = {
            "baseline": lambda: cpu_seconds(partial(slot._read_and_digest, chunks)),
            "mapped": lambda: cpu_seconds(partial(digest, kept)),
            "unmapped": lambda: cpu_seconds(partial(digest, slot)),
            "unmap": unmap,
            "one": lambda: timed(partial(digest, kept)),
            "two": lambda: timed(partial(digest, kept, 2)),
        }
        series = interleave(methods, rounds)
    add = partial(report.add, goal=None, unit="", better="higher")
    for name, what in (
        ("baseline", "preadv and the xxhash package"),
        ("mapped", "a slot that stays mapped, as for each snapshot of a device rank"),
        ("unmapped", "a slot that is mapped for one digest, as in a restore"),
        ("unmap", "unmapping a slot, as when the daemon exits"),
    ):
        rates = [slot.capacity / 1e9 / seconds for seconds in series[name]]
        add(f"{name}_gbps", median(rates), unit="GB/s", how=f"{what}; per second of CPU time")
    for name, goal in (("mapped", 2.0), ("unmapped", None)):
        add(f"{name}_ratio", ratio(series["baseline"], series[name]), goal=goal, how="rate relative to the baseline")
    add("digest_scaling", ratio(series["one"], series["two"]), how="rate of two threads relative to one; elapsed time")
    report.warn_if_noisy("digest_scaling", series["two"])


def measure_allocation(report: Report, slot: SlotFile, rounds: int) -> None:
    """Add the rate at which one slot gets its memory."""

    def allocate(threads: int) -> float:
        slot.release()
        return slot.size / 1e9 / timed(lambda: slot.back(threads=ThreadBudget(threads)))

    rates = interleave({"one": partial(allocate, 1), "two": partial(allocate, 2)}, rounds)
    add = partial(report.add, goal=None, better="higher")
    add("allocation_gbps", median(rates["one"]), unit="GB/s", how="one thread; elapsed time")
    add("allocation_scaling", ratio(rates["two"], rates["one"]), unit="", how="rate of two threads relative to one")
    report.warn_if_noisy("allocation_scaling", rates["two"])


def main() -> int:
    """Run the benchmark and print its report."""
    arguments = make_parser(__doc__).parse_args()
    nbytes, rounds = (64 << 20, 2) if arguments.quick else (1 << 30, 14)
    report = Report("digest")
    with (
        tempfile.TemporaryDirectory(prefix="baftd-bench-", dir="/dev/shm") as directory,
        SlotFile.create(Path(directory, "slot"), nbytes) as slot,
    ):
        measure_digest(report, slot, rounds)
        measure_allocation(report, slot, rounds // 2)
    if not memory_file.NATIVE:
        report.note("baftd._digest was not built, so every digest used the baseline's method.")
    if arguments.quick:
        report.note("--quick was used, so the results are not meaningful.")
    report.print(as_json=arguments.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
