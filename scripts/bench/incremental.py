"""Measure incremental durable checkpoints of an embedding table in which a random 1% of the rows change.

A real daemon persists every step. The bytes written cover whole cycles of patches and one full rewrite. The restore
time is that of the longest chain of patches, relative to the same shard in one file.
"""

from __future__ import annotations

import os
import tempfile
from functools import partial
from pathlib import Path

import numpy as np
from _report import Report, interleave, make_parser, median, ratio, timed
from _service import Service

from baft_client import attach_arrays
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.settings import load_settings
from baftd.storage.base.forking import copy_shard
from baftd.storage.base.interface import CommitRequest, FileSink
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.storage.io.incremental_writer import MAX_PATCHES

MIB = 1 << 20
JOB, FULL_JOB = "table", "full"
TOUCHED = 0.01
CYCLE = MAX_PATCHES + 1
"""Writes from one full copy of a chunk to the next."""


def new_bytes(directory: Path, seen: set[tuple[int, int]]) -> int:
    """Return the size of the files in `directory` that are not links to files seen before."""
    total = 0
    for status in (path.stat() for path in directory.iterdir()):
        if (status.st_ino, status.st_mtime_ns) not in seen:
            seen.add((status.st_ino, status.st_mtime_ns))
            total += status.st_size
    return total


def train(service: Service, nbytes: int, floats: int) -> tuple[list[int], float]:
    """Persist a full cycle after the first step. Return the bytes written per step and the daemon's peak RSS in MB."""
    rng = np.random.default_rng(0)
    table = rng.random((nbytes // (4 * floats), floats), dtype=np.float32)
    settings = load_settings(environ=service.environ, files=())
    written, resident = [], 0.0
    seen: set[tuple[int, int]] = set()
    with attach_arrays(JOB, {"table": table}, rank=0, world=1, settings=settings) as ckpt:
        for step in range(ckpt.resume(), CYCLE + 1):
            with ckpt.update():
                table[rng.choice(len(table), round(TOUCHED * len(table)), replace=False)] *= np.float32(0.99)
            ckpt.step()
            ckpt.save(timeout=600)
            written.append(new_bytes(service.durable / JOB / str(CheckpointId(1, step + 1)), seen))
            resident = max(resident, service.resident_mb())
    return written, resident


def restore_times(root: Path, checkpoint: CheckpointId, rounds: int) -> dict[str, list[float]]:
    """Time verified reads of an incremental checkpoint and of its fork, which is one file."""
    tier, token = DirectoryTier(root, node="reader"), FencingToken(1, "0" * 32)
    record = copy_shard(tier, JOB, checkpoint, 0, new_job=FULL_JOB, token=token, scratch_dir=root)
    tier.commit(
        CommitRequest(
            FULL_JOB, checkpoint, [record], plan_digest=bytes(16), token=token, updates=checkpoint.step, world=1
        )
    )
    with tempfile.TemporaryFile(dir="/dev/shm") as slot:
        os.posix_fallocate(slot.fileno(), 0, record.nbytes + MIB)
        sink = FileSink(slot.fileno(), 0, record.nbytes + MIB)
        return interleave(
            {job: partial(timed, partial(tier.fetch, job, checkpoint, 0, sink)) for job in (JOB, FULL_JOB)}, rounds
        )


def bench_table(report: Report, *, nbytes: int, floats: int, rounds: int, directory: Path) -> None:
    """Add the results for a table of `nbytes` with rows of `floats` float32 values."""
    with Service(durable=directory, settings={"durable_incremental": "true", "durable_keep": "2"}) as service:
        written, resident = train(service, nbytes, floats)
        times = restore_times(service.durable, CheckpointId(1, CYCLE), rounds)
    shares = [100 * count / nbytes for count in written[1:]]
    table = f"{nbytes / MIB:.0f} MiB table with {floats} floats per row"
    add = partial(report.add, better="lower")
    add(
        f"written_percent_{floats}",
        (sum(shares) / len(shares), 0.0),
        unit="%",
        goal=10,
        how=f"{table}: mean size of the new files of {CYCLE} checkpoints, including a full rewrite",
    )
    add(f"patch_percent_{floats}", median(shares), unit="%", goal=None, how="the median of the same checkpoints")
    add(
        f"restore_time_ratio_{floats}",
        ratio(times[JOB], times[FULL_JOB]),
        unit="",
        goal=None,
        how=f"verified read from disk into a slot with {MAX_PATCHES} patches per chunk, relative to a full shard",
    )
    add(f"daemon_rss_mb_{floats}", (resident, 0.0), unit="MB", goal=80, how="highest value after a write")
    report.warn_if_noisy(f"restore_time_ratio_{floats}", times[FULL_JOB])


def main() -> None:
    """Run the benchmark and print the report. A missed goal does not change the exit code."""
    parser = make_parser(__doc__ or "")
    parser.add_argument("--directory", help="directory on the disk to measure (default: the temporary directory)")
    options = parser.parse_args()
    report = Report("incremental")
    for floats in (64,) if options.quick else (64, 128):
        bench_table(
            report,
            nbytes=(8 if options.quick else 512) * MIB,
            floats=floats,
            rounds=2 if options.quick else 11,
            directory=Path(options.directory or tempfile.gettempdir()),
        )
    if options.quick:
        report.note("--quick is a smoke test; its times are not meaningful")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
