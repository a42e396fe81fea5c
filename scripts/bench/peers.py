"""Benchmark peer redundancy.

Measures replication against a plain socket copy, its overhead for a job that keeps every core busy, and parity encoding
against a plain XOR of the same bytes.
"""

from __future__ import annotations

import mmap
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt
from _budget import parse_minutes
from _peers import bench_replication, bench_replication_overhead
from _report import Report, interleave, make_parser, median, ratio, timed

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.redundancy.parity import ChunkedShard, ChunkRun, ParityBlock
from baftd.checkpoint.serialization.shard import CHUNK, digest
from baftd.memory.slot_file import IMAGE_OFFSET, SlotFile
from baftd.peers.streams import MIN_STREAMS
from baftd.peers.xor import XorAccumulator

MIB = 1 << 20
NODES = ("a", "b", "c", "d")
"""A parity group with one rank per node."""


@dataclass(frozen=True)
class Options:
    """Command-line options of the benchmark."""

    quick: bool
    mb: int
    seconds: float | None
    """Time to spend measuring; None selects the part's default length."""


# ---------------------------------------------------------------------------------------------- parity


class Group:
    """A parity group on one machine: a mapped slot per node, and the parity that node `a` stores."""

    def __init__(self, directory: Path, nbytes: int) -> None:
        rng = np.random.default_rng(1)
        lengths = tuple(min(CHUNK, nbytes - at) for at in range(0, nbytes, CHUNK))
        self.slots: dict[int, memoryview] = {}
        shards: dict[str, tuple[ChunkedShard, ...]] = {}
        for rank, node in enumerate(NODES):
            slot = SlotFile.create(directory / f"rank-{rank}", nbytes)
            mapped = mmap.mmap(slot.fd, IMAGE_OFFSET + nbytes, flags=mmap.MAP_SHARED | mmap.MAP_POPULATE)
            slot.close()
            image = self.slots[rank] = memoryview(mapped)[IMAGE_OFFSET:]
            np.frombuffer(image, np.uint8)[:] = rng.integers(0, 256, nbytes, np.uint8)
            digests = b"".join(digest(image[at : at + CHUNK]) for at in range(0, nbytes, CHUNK))
            metadata = ShardMetadata(
                FencingToken(1, "0" * 32), rank, len(NODES), 1, 1, b"", b"", nbytes, digests=digests
            )
            shards[node] = (ChunkedShard(metadata, lengths),)
        self.parity = ParityBlock(NODES, NODES[0], {node: shards[node] for node in NODES[1:]}, 1)
        part = self.parity.rebuildable_run(1)
        assert part is not None
        self.part = part
        self.threads = ThreadPoolExecutor(MIN_STREAMS)
        self.parity_fd = os.open(directory / "parity", os.O_RDWR | os.O_CREAT, 0o600)
        self.rebuilt_fd = os.open(directory / "rebuilt", os.O_RDWR | os.O_CREAT, 0o600)
        os.posix_fallocate(self.parity_fd, 0, self.parity.length)
        os.posix_fallocate(self.rebuilt_fd, 0, self.part.length)
        self.parity_buffer = XorAccumulator(self.parity_fd, self.parity.length)
        self.scratch = XorAccumulator(self.rebuilt_fd, self.part.length)
        self.plain = np.zeros(self.parity.length, np.uint8)

    def encode(self) -> None:
        """Encode the parity. The chunks come from local slots here, and from the network in the daemon."""
        self.parity_buffer.clear()
        for runs in self.parity.pieces.values():
            self.parity_buffer.begin(sum(run.length for run in runs))
            self.add(self.parity_buffer, runs)
        self.parity_buffer.end()

    def rebuild(self) -> None:
        """Reconstruct the part of node `b` that this parity covers."""
        part = self.part
        self.scratch.clear(self.parity_buffer.view(part.piece_offset, part.length))
        for runs in self.parity.overlapping_runs(part).values():
            self.scratch.begin(part.length)
            self.add(self.scratch, runs)
        self.scratch.end()

    def add(self, fold: XorAccumulator, runs: Sequence[ChunkRun]) -> None:
        """XOR the chunks into `fold`, with as many threads as a fetch has connections."""
        chunks = [(run, at) for run in runs for at in range(0, run.length, CHUNK)]

        def work(assigned: list[tuple[ChunkRun, int]]) -> None:
            for run, at in assigned:
                size = min(CHUNK, run.length - at)
                fold.add(self.slots[run.rank][run.start + at :][:size], run.piece_offset + at)

        list(self.threads.map(work, [chunks[first::MIN_STREAMS] for first in range(MIN_STREAMS)]))

    def pieces(self) -> list[npt.NDArray[np.uint8]]:
        """Return the inputs of the parity as arrays."""
        runs = [runs[0] for runs in self.parity.pieces.values()]
        return [np.frombuffer(self.slots[run.rank][run.start :][: run.length], np.uint8) for run in runs]

    def check(self) -> None:
        """Assert that the parity and the reconstructed data are correct."""
        part = self.part
        first, *others = self.pieces()
        expected = first.copy()
        for piece in others:
            expected[: len(piece)] ^= piece
        assert os.pread(self.parity_fd, self.parity.length, 0) == expected.tobytes()
        assert os.pread(self.rebuilt_fd, part.length, 0) == first.tobytes()

    def plain_xor(self) -> None:
        """XOR the same inputs with one NumPy call each."""
        first, second, *others = self.pieces()
        np.bitwise_xor(first, second, out=self.plain)
        for piece in others:
            np.bitwise_xor(self.plain, piece, out=self.plain)


@contextmanager
def group(nbytes: int) -> Iterator[Group]:
    """Create slots of `nbytes` on tmpfs, and remove them afterwards."""
    with tempfile.TemporaryDirectory(prefix="baftd-bench-", dir="/dev/shm") as directory:
        yield Group(Path(directory), nbytes)


def xor(report: Report, options: Options) -> None:
    """Report parity encoding and reconstruction throughput."""
    nbytes = 12 * MIB if options.quick else options.mb * 10**6
    with group(nbytes - nbytes % (3 * CHUNK)) as fixture:
        work = {"ours": fixture.encode, "rebuilt": fixture.rebuild, "plain": fixture.plain_xor}
        fixture.encode()
        fixture.rebuild()
        fixture.check()
        series = interleave(
            {name: lambda do=do: timed(do) for name, do in work.items()},
            3 if options.quick else 31,
            seconds=options.seconds,
        )
        gigabytes = 3 * fixture.parity.length / 1e9
    what = f"3 pieces of {gigabytes / 3:.2g} GB from slots"
    report.add(
        "xor_ratio",
        ratio(series["plain"], series["ours"]),
        unit="",
        goal=0.7,
        better="higher",
        how=f"parity encoding of {what} to tmpfs; throughput relative to numpy.bitwise_xor",
    )
    report.add(
        "xor_rebuild_ratio",
        ratio(series["plain"], series["rebuilt"]),
        unit="",
        goal=0.7,
        better="higher",
        how="reconstruction of one piece from the parity and the other two; throughput relative to numpy.bitwise_xor",
    )
    report.add(
        "xor_gbps",
        median([gigabytes / seconds for seconds in series["ours"]]),
        unit="GB/s",
        goal=None,
        better="higher",
        how="shard bytes encoded per second",
    )
    report.warn_if_noisy("xor_ratio", series["plain"])


# ---------------------------------------------------------------------------------------------- command line


def _copies(report: Report, options: Options) -> None:
    bench_replication(
        report,
        nbytes=(16 if options.quick else options.mb) * 10**6,
        rounds=2 if options.quick else 25,
        seconds=options.seconds,
    )


def _overhead(report: Report, options: Options) -> None:
    seconds = 15.0 if options.quick else options.seconds or 3.5 * 60.0
    state = (4 if options.quick else 300) * 10**6
    bench_replication_overhead(report, Path("/var/tmp"), seconds=seconds, state=state, quick=options.quick)


FIGURES: dict[str, Callable[[Report, Options], None]] = {"copies": _copies, "xor": xor, "overhead": _overhead}
"""The parts of the benchmark, by their --only name."""


def main() -> None:
    """Run the benchmark and print the report. A missed goal does not change the exit code."""
    parser = make_parser(__doc__ or "")
    parser.add_argument("--only", choices=sorted(FIGURES), help="run only this part")
    parser.add_argument("--mb", type=int, default=700, help="state per rank in MB (default: 700)")
    parser.add_argument(
        "--minutes",
        type=parse_minutes,
        help="time to spend on the --only part, or else on the overhead part (default: 3.5)",
    )
    args = parser.parse_args()
    report = Report("peers")
    for name, measure in FIGURES.items():
        if args.only in (None, name):
            is_timed = args.minutes is not None and not args.quick and name in (args.only, "overhead")
            measure(report, Options(args.quick, args.mb, 60 * args.minutes if is_timed else None))
    if args.quick:
        report.note("--quick is a smoke test; these results are not meaningful")
    report.print(as_json=args.json)


if __name__ == "__main__":
    main()
