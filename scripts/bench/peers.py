"""What it costs to keep shards of other nodes: copies beside a plain socket copy, what they cost a job that keeps every
core busy, and parity beside a plain exclusive or of the same bytes."""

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
from _peers import copies, overhead
from _report import Report, arguments, interleave, median, ratio, timed

from baftd.checkpoint.model.ids import Token
from baftd.checkpoint.model.metadata import ShardFacts
from baftd.checkpoint.redundancy.parity import Chunked, Parity, Run
from baftd.checkpoint.serialization.shard import CHUNK, digest
from baftd.memory.slot_file import IMAGE_OFFSET, SlotFile
from baftd.peers.fetch import LINES
from baftd.peers.folding import Fold

MIB = 1 << 20
NODES = ("a", "b", "c", "d")
"""A parity group, with a rank each."""


@dataclass(frozen=True)
class Options:
    """What the figures are measured with."""

    quick: bool
    mb: int
    minutes: float


# ---------------------------------------------------------------------------------------------- parity


class Group:
    """A parity group on one machine: a slot for each node, mapped, and what node `a` keeps."""

    def __init__(self, directory: Path, nbytes: int) -> None:
        dice = np.random.default_rng(1)
        lengths = tuple(min(CHUNK, nbytes - at) for at in range(0, nbytes, CHUNK))
        self.slots: dict[int, memoryview] = {}
        shards: dict[str, tuple[Chunked, ...]] = {}
        for rank, node in enumerate(NODES):
            slot = SlotFile.create(directory / f"rank-{rank}", nbytes)
            mapped = mmap.mmap(slot.fd, IMAGE_OFFSET + nbytes, flags=mmap.MAP_SHARED | mmap.MAP_POPULATE)
            slot.close()
            image = self.slots[rank] = memoryview(mapped)[IMAGE_OFFSET:]
            np.frombuffer(image, np.uint8)[:] = dice.integers(0, 256, nbytes, np.uint8)
            digests = b"".join(digest(image[at : at + CHUNK]) for at in range(0, nbytes, CHUNK))
            facts = ShardFacts(Token(1, "0" * 32), rank, len(NODES), 1, 1, b"", b"", nbytes, digests=digests)
            shards[node] = (Chunked(facts, lengths),)
        self.parity = Parity(NODES, NODES[0], {node: shards[node] for node in NODES[1:]}, 1)
        part = self.parity.part(1)
        assert part is not None
        self.part = part
        self.threads = ThreadPoolExecutor(LINES)
        self.kept = os.open(directory / "parity", os.O_RDWR | os.O_CREAT, 0o600)
        self.rebuilt = os.open(directory / "rebuilt", os.O_RDWR | os.O_CREAT, 0o600)
        self.place = Fold(self.kept, self.parity.length)
        self.scratch = Fold(self.rebuilt, self.part.length)
        self.plain = np.zeros(self.parity.length, np.uint8)

    def encode(self) -> None:
        """Make the parity. Here the chunks lie in slots; to the daemon they come from the network."""
        self.place.clear()
        for runs in self.parity.pieces.values():
            self.place.begin(sum(run.length for run in runs))
            self.add(self.place, runs)
        self.place.end()

    def rebuild(self) -> None:
        """The part of node `b` that this parity protects."""
        part = self.part
        self.scratch.clear(self.place.view(part.at, part.length))
        for runs in self.parity.beside(part).values():
            self.scratch.begin(part.length)
            self.add(self.scratch, runs)
        self.scratch.end()

    def add(self, fold: Fold, runs: Sequence[Run]) -> None:
        """Chunk by chunk, by as many threads as a fetch has connections."""
        chunks = [(run, at) for run in runs for at in range(0, run.length, CHUNK)]

        def work(mine: list[tuple[Run, int]]) -> None:
            for run, at in mine:
                size = min(CHUNK, run.length - at)
                fold.add(self.slots[run.rank][run.start + at :][:size], run.at + at)

        list(self.threads.map(work, [chunks[first::LINES] for first in range(LINES)]))

    def pieces(self) -> list[npt.NDArray[np.uint8]]:
        """What goes into the parity, as arrays."""
        runs = [runs[0] for runs in self.parity.pieces.values()]
        return [np.frombuffer(self.slots[run.rank][run.start :][: run.length], np.uint8) for run in runs]

    def check(self) -> None:
        """Whether what was kept and rebuilt is right. Raises `AssertionError`."""
        part = self.part
        first, *others = self.pieces()
        expected = first.copy()
        for piece in others:
            expected[: len(piece)] ^= piece
        assert os.pread(self.kept, self.parity.length, 0) == expected.tobytes()
        assert os.pread(self.rebuilt, part.length, 0) == first.tobytes()

    def plainly(self) -> None:
        """The same pieces, each with one call."""
        first, second, *others = self.pieces()
        np.bitwise_xor(first, second, out=self.plain)
        for piece in others:
            np.bitwise_xor(self.plain, piece, out=self.plain)


@contextmanager
def group(nbytes: int) -> Iterator[Group]:
    """Slots of `nbytes` on tmpfs, gone afterwards."""
    with tempfile.TemporaryDirectory(prefix="baftd-bench-", dir="/dev/shm") as directory:
        yield Group(Path(directory), nbytes)


def xor(report: Report, options: Options) -> None:
    """Making parity, and rebuilding from it."""
    nbytes = 12 * MIB if options.quick else options.mb * 10**6
    with group(nbytes - nbytes % (3 * CHUNK)) as one:
        work = {"ours": one.encode, "rebuilt": one.rebuild, "plain": one.plainly}
        one.encode()
        one.rebuild()
        one.check()
        series = interleave({name: lambda do=do: timed(do) for name, do in work.items()}, 3 if options.quick else 31)
        folded = 3 * one.parity.length / 1e9
    what = f"3 pieces of {folded / 3:.2g} GB out of slots"
    report.add(
        "xor_ratio",
        ratio(series["plain"], series["ours"]),
        unit="",
        goal=0.7,
        better="higher",
        how=f"{what}: numpy.bitwise_xor of the same bytes / making parity of them, in its place on tmpfs",
    )
    report.add(
        "xor_rebuild_ratio",
        ratio(series["plain"], series["rebuilt"]),
        unit="",
        goal=0.7,
        better="higher",
        how="the same / rebuilding one of these pieces from parity and the two others",
    )
    report.add(
        "xor_gbps",
        median([folded / seconds for seconds in series["ours"]]),
        unit="GB/s",
        goal=None,
        better="higher",
        how="bytes of shards that go into parity",
    )
    report.steady("xor_ratio", series["plain"])


# ---------------------------------------------------------------------------------------------- all of them


def _copies(report: Report, options: Options) -> None:
    copies(report, nbytes=(16 if options.quick else options.mb) * 10**6, rounds=2 if options.quick else 25)


def _overhead(report: Report, options: Options) -> None:
    seconds = 15.0 if options.quick else 60 * options.minutes
    state = (4 if options.quick else 300) * 10**6
    overhead(report, Path("/var/tmp"), seconds=seconds, state=state, quick=options.quick)


FIGURES: dict[str, Callable[[Report, Options], None]] = {"copies": _copies, "xor": xor, "overhead": _overhead}
"""What --only may name, and what adds it to the report."""


def main() -> None:
    """Measure, print, exit 0: a goal not met is printed as not met."""
    parser = arguments(__doc__ or "")
    parser.add_argument("--only", choices=sorted(FIGURES), help="one part of the figures")
    parser.add_argument("--mb", type=int, default=700, help="state of a rank [700]")
    parser.add_argument("--minutes", type=float, default=8.0, help="time of the job whose overhead is measured [8]")
    given = parser.parse_args()
    report = Report("peers")
    for name, measure in FIGURES.items():
        if given.only in (None, name):
            measure(report, Options(given.quick, given.mb, given.minutes))
    if given.quick:
        report.note("--quick: sizes and rounds are too small for the figures to mean anything")
    report.print(as_json=given.json)


if __name__ == "__main__":
    main()
