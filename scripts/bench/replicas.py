"""Benchmark what a deduplicating rank pays to compare its replicas, for 1 GB in 1,000 tensors in host memory.

Takes about 10 seconds. The baseline is the copy of the rank's share among eight ranks, which it makes anyway.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import numpy as np
from _report import Report, interleave, make_parser, median, ratio, timed

from baft_client.engine.factory import load_engine
from baft_client.snapshot._replicas import ReplicaReader
from baft_client.source import Source, SourceTable
from baftd.checkpoint.serialization.fingerprints import Fingerprints
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.memory.control import ControlPage

TENSORS, RANKS, TIMEOUT = 1000, 8, 60.0


def main() -> int:
    """Run the benchmark and print its report."""
    arguments = make_parser(__doc__).parse_args()
    elements, rounds = (1000, 2) if arguments.quick else (250_000, 15)
    state = np.ones((TENSORS, elements), np.float32)
    share, blank = state[: TENSORS // RANKS].copy(), Fingerprints("0" * 32, 1)
    sources = SourceTable(
        Source(TensorEntry(f"w{index}", "F32", row.shape, row.nbytes), row.ctypes.data, row, row.itemsize)
        for index, row in enumerate(state)
    )
    with tempfile.TemporaryDirectory() as directory, ControlPage.create(Path(directory, "control"), rank=0) as page:
        engine = load_engine(page, prefer="auto")
        reader = ReplicaReader(sources, range(TENSORS), None, None, engine)
        methods = {
            "copy": lambda: timed(lambda: engine.copy_digest(state.ctypes.data, share.ctypes.data, share.nbytes)),
            "samples": lambda: timed(lambda: reader.start(blank, sources, 0, TIMEOUT)().encode()),
            "all_bytes": lambda: timed(lambda: reader.read(blank, sources, TIMEOUT, all_bytes=True).encode()),
        }
        series = interleave(methods, rounds)
        engine.stop()
    report = Report("replicas")
    for name, how in (("samples", "at every snapshot"), ("all_bytes", "at an occasional snapshot")):
        milliseconds = median([1e3 * seconds for seconds in series[name]])
        report.add(f"{name}_ms", milliseconds, goal=None, unit="ms", better="lower", how=f"stall {how}")
        relative = ratio(series[name], series["copy"])
        report.add(f"{name}_ratio", relative, goal=None, unit="", better="lower", how="relative to the copy")
    if arguments.quick:
        report.note("--quick was used, so the results are not meaningful.")
    report.print(as_json=arguments.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
