"""Benchmark the durable tier against the raw disk: writing a shard, and reading it back into a slot with
verification.
"""

from __future__ import annotations

import itertools
import mmap
import os
import resource
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import xxhash
from _report import Report, interleave, make_parser, median, ratio

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.serialization.shard import CHUNK, root_digest
from baftd.daemon.slots.nonfinite import Region, StreamScanner
from baftd.storage.base.hasher import NATIVE
from baftd.storage.base.interface import CommitRequest, FileSink, HasherFactory, ShardRecord, ShardWrite, plain_hasher
from baftd.storage.filesystem.tier import DirectoryTier

MIB = 1 << 20
BLOCK = 16 * MIB
HEADER = 4096
TOKEN = FencingToken(1, "0" * 32)


class Bench:
    """A slot of `nbytes` on tmpfs, and a directory on the disk to measure."""

    def __init__(self, slot: int, directory: Path, nbytes: int) -> None:
        self.slot = slot
        self.directory = directory
        self.nbytes = nbytes
        self.tier = DirectoryTier(directory / "durable", node="bench")
        self.steps = itertools.count(1)
        self.cpu: dict[str, list[float]] = {}
        noise = np.random.default_rng(0).standard_normal(MIB // 4, np.float32).tobytes()
        for offset in range(0, nbytes, MIB):
            os.pwrite(slot, noise, HEADER + offset)
        self.table = [(offset, min(CHUNK, nbytes - offset)) for offset in range(0, nbytes, CHUNK)]
        self.digests = b"".join(xxhash.xxh3_128_digest(os.pread(slot, n, HEADER + at)) for at, n in self.table)

    def measured(self, name: str, work: Callable[[], object]) -> float:
        """Return the seconds that `work` takes, and record its CPU time in `cpu`."""
        before = resource.getrusage(resource.RUSAGE_SELF)
        began = time.perf_counter()
        work()
        seconds = time.perf_counter() - began
        after = resource.getrusage(resource.RUSAGE_SELF)
        spent = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
        self.cpu.setdefault(name, []).append(spent)
        return seconds

    # ------------------------------------------------------------------------------------ methods

    def ours(self) -> float:
        """Time a one-rank durable checkpoint up to its commit, then delete it."""
        checkpoint = CheckpointId(1, next(self.steps))
        seconds = self.measured("ours", lambda: self.save(checkpoint))
        self.tier.delete("bench", checkpoint)
        return seconds

    def scanned(self) -> float:
        """Time the same with the scan for non-finite values, as the daemon runs it."""
        checkpoint = CheckpointId(1, next(self.steps))

        def work() -> None:
            scanner = StreamScanner(Region(str(offset), "F32", offset, length) for offset, length in self.table)
            self.save(checkpoint, scanner.hasher)
            assert not scanner.remaining()

        seconds = self.measured("scanned", work)
        self.tier.delete("bench", checkpoint)
        return seconds

    def save(self, checkpoint: CheckpointId, hasher: HasherFactory = plain_hasher) -> ShardRecord:
        """Write and commit one shard."""
        shard = ShardWrite(
            job="bench",
            checkpoint=checkpoint,
            rank=0,
            world=1,
            fd=self.slot,
            offset=HEADER,
            length=self.nbytes,
            chunks=self.table,
            digests=self.digests,
            token=TOKEN,
            tree_digest=bytes(16),
            updates=1,
            hasher=hasher,
        )
        record = self.tier.write_shard(shard)
        self.tier.commit(
            CommitRequest("bench", checkpoint, [record], plan_digest=bytes(16), token=TOKEN, updates=1, world=1)
        )
        return record

    def plain(self) -> float:
        """Time an unverified O_DIRECT write of the same bytes: preallocated, two threads, 16 MiB blocks, then fsync."""
        window = memoryview(mmap.mmap(self.slot, HEADER + self.nbytes, prot=mmap.PROT_READ))[HEADER:]
        return self.measured("plain", lambda: self.write_directly(window))

    def write_directly(self, window: memoryview) -> None:
        """Write all of `window` to a new file."""
        path = self.directory / "plain"
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_DIRECT, 0o600)
        os.posix_fallocate(fd, 0, self.nbytes)
        offsets = iter(range(0, self.nbytes, BLOCK))
        lock = threading.Lock()

        def work() -> None:
            while True:
                with lock:
                    offset = next(offsets, None)
                if offset is None:
                    return
                os.pwrite(fd, window[offset : offset + BLOCK], offset)

        threads = [threading.Thread(target=work) for _ in range(2)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        os.fsync(fd)
        os.close(fd)
        parent = os.open(self.directory, os.O_RDONLY)
        os.fsync(parent)
        os.close(parent)

    def buffered(self) -> float:
        """Time a single-threaded buffered `write` and `fsync` of the same bytes."""
        window = memoryview(mmap.mmap(self.slot, HEADER + self.nbytes, prot=mmap.PROT_READ))[HEADER:]

        def work() -> None:
            fd = os.open(self.directory / "buffered", os.O_WRONLY | os.O_CREAT, 0o600)
            for offset in range(0, self.nbytes, BLOCK):
                os.pwrite(fd, window[offset : offset + BLOCK], offset)
            os.fsync(fd)
            os.close(fd)

        return self.measured("buffered", work)

    def with_cleanup(self, method: Callable[[], float]) -> Callable[[], float]:
        """Wrap a method to delete its output afterwards, so that every round creates new files."""

        def run() -> float:
            seconds = method()
            for name in ("plain", "buffered"):
                (self.directory / name).unlink(missing_ok=True)
            return seconds

        return run

    def fetch(self, checkpoint: CheckpointId) -> float:
        """Time a verified read of the shard from disk into the slot."""
        sink = FileSink(self.slot, HEADER, self.nbytes)
        return self.measured("fetch", lambda: self.tier.fetch("bench", checkpoint, 0, sink))

    def read_directly(self, path: str) -> float:
        """Time an unverified O_DIRECT read of the same file by two threads, discarding the data."""

        def work() -> None:
            fd = os.open(path, os.O_RDONLY | os.O_DIRECT)
            offsets = iter(range(0, self.nbytes, BLOCK // 2))
            lock = threading.Lock()

            def body() -> None:
                buffer = memoryview(mmap.mmap(-1, BLOCK // 2))
                while True:
                    with lock:
                        offset = next(offsets, None)
                    if offset is None:
                        return
                    os.preadv(fd, [buffer], offset)

            threads = [threading.Thread(target=body) for _ in range(2)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
            os.close(fd)

        return self.measured("read", work)


@contextmanager
def bench(nbytes: int, directory: str | None) -> Iterator[Bench]:
    """Create a slot and a directory, and remove them afterwards."""
    with (
        tempfile.TemporaryFile(prefix="baftd-bench-", dir="/dev/shm") as slot,
        tempfile.TemporaryDirectory(prefix="baftd-bench-", dir=directory) as base,
    ):
        os.posix_fallocate(slot.fileno(), 0, HEADER + nbytes)
        yield Bench(slot.fileno(), Path(base), nbytes)


def bench_durable(report: Report, *, nbytes: int, rounds: int, directory: str | None = None) -> None:
    """Report durable tier throughput on the disk that holds `directory`."""
    with bench(nbytes, directory) as fixture:
        methods = ("ours", "scanned", "plain", "buffered")
        series = interleave({name: fixture.with_cleanup(getattr(fixture, name)) for name in methods}, rounds)
        size = nbytes / 1e9
        report.add(
            "durable_ratio",
            ratio(series["plain"], series["ours"]),
            unit="",
            goal=0.9,
            better="higher",
            how=f"write_shard + commit of {size:.2f} GB, with digests; throughput relative to a 2-thread O_DIRECT "
            "write + fsync",
        )
        report.add(
            "scan_ratio",
            ratio(series["scanned"], series["ours"]),
            unit="",
            goal=1.1,
            better="lower",
            how="time of that write with the scan for non-finite values, relative to the time without",
        )
        report.add(
            "scan_cpu_ratio",
            ratio(fixture.cpu["scanned"][1:], fixture.cpu["ours"][1:]),
            unit="",
            goal=None,
            better="lower",
            how=f"the same in CPU time, as on a faster disk; scanned {'natively' if NATIVE else 'by NumPy'}",
        )
        report.add(
            "durable_gbps",
            median([size / seconds for seconds in series["ours"]]),
            unit="GB/s",
            goal=None,
            better="higher",
            how="write_shard + commit",
        )
        report.add(
            "durable_cpu_per_gb",
            median([seconds / size for seconds in fixture.cpu["ours"][1:]]),
            unit="s",
            goal=None,
            better="lower",
            how="CPU seconds per GB of write_shard + commit",
        )
        report.add(
            "buffered_ratio",
            ratio(series["plain"], series["buffered"]),
            unit="",
            goal=None,
            better="higher",
            how="unverified buffered write + fsync; throughput relative to the O_DIRECT write",
        )
        checkpoint = CheckpointId(1, next(fixture.steps))
        path = fixture.save(checkpoint).path
        reads = interleave(
            {"fetch": lambda: fixture.fetch(checkpoint), "read": lambda: fixture.read_directly(path)},
            max(1, rounds // 2),
        )
        report.add(
            "fetch_ratio",
            ratio(reads["read"], reads["fetch"]),
            unit="",
            goal=None,
            better="higher",
            how="verified read into a slot; throughput relative to a 2-thread O_DIRECT read",
        )
        assert root_digest(fixture.digests, nbytes)
    spread = statistics.stdev(series["plain"]) / statistics.mean(series["plain"]) if rounds > 1 else 0.0
    if spread > 0.25:
        report.note(f"durable_ratio is inconclusive: the baseline writes vary by {spread:.0%}")


def main() -> None:
    """Run the benchmark and print the report. A missed goal does not change the exit code."""
    parser = make_parser(__doc__ or "")
    parser.add_argument("--directory", help="directory on the disk to measure (default: the temporary directory)")
    options = parser.parse_args()
    quick: bool = options.quick
    report = Report("durable")
    bench_durable(report, nbytes=(32 if quick else 1024) * MIB, rounds=2 if quick else 11, directory=options.directory)
    if quick:
        report.note("--quick is a smoke test; these results are not meaningful")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
