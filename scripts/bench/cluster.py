"""What several nodes cost: a shard from one node's slot into another's, beside a bare copy over a socket; restores of
a job of two ranks on a cluster of three nodes, beside a plain copy of the same bytes; and the time from the death of a
rank until all train again."""

from __future__ import annotations

import mmap
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from _report import Report, arguments, interleave, median, ratio
from _restores import CASES, SHARDS, Case, Restore, jobs

from baftd.checkpoint.serialization.shard import CHUNK, digest
from baftd.peers import tls
from baftd.peers.fetch import Peer, fetch
from baftd.peers.missing import Missing
from baftd.peers.part import Part
from baftd.peers.server import BulkServer

MIB = 1 << 20
HEADER = 4096
BARE = 8 * MIB
"""Bytes that the bare copy receives at once."""


def send(fd: int, nbytes: int) -> None:
    """The sending node, a process of its own: prints where bare copies and shards can be had, in clear and encrypted,
    and its certificate; then a ticket for each line that it reads. That is empty, or the certificate of who fetches."""
    listener = socket.create_server(("127.0.0.1", 0))

    def bare() -> None:
        while True:
            line, _ = listener.accept()
            with line:
                at, end = HEADER, HEADER + nbytes
                while at < end:
                    at += os.sendfile(line.fileno(), fd, at, end - at)

    threading.Thread(target=bare, daemon=True).start()
    clear, sealed = BulkServer("127.0.0.1:0"), BulkServer("127.0.0.1:0", certificate=tls.make_certificate())
    print(listener.getsockname()[1], clear.start(), sealed.start(), sealed.public.hex(), flush=True)
    for line in sys.stdin:
        server, certificate = sealed if line.strip() else clear, bytes.fromhex(line)
        print(server.offer(Part(fd, HEADER, nbytes), lambda why: None, certificate=certificate).hex(), flush=True)
    clear.close()
    sealed.close()


class Bench:
    """Two slots of `nbytes` on tmpfs, and the process that sends from the first one."""

    def __init__(self, source: int, target: int, nbytes: int) -> None:
        self.target = target
        self.nbytes = nbytes
        noise = os.urandom(MIB)
        for slot in (source, target):
            for offset in range(0, nbytes, MIB):
                os.pwrite(slot, noise if slot == source else bytes(MIB), HEADER + offset)
        self.lengths = [min(CHUNK, nbytes - offset) for offset in range(0, nbytes, CHUNK)]
        starts = range(0, nbytes, CHUNK)
        self.digests = b"".join(
            digest(os.pread(source, length, HEADER + start)) for start, length in zip(starts, self.lengths, strict=True)
        )
        self.sender = subprocess.Popen(
            [sys.executable, __file__, "--send", str(source), str(nbytes)],
            pass_fds=[source],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        port, self.address, self.sealed, certificate = self._hear().split()
        self.port = int(port)
        self.own = tls.make_certificate()
        self.tls = tls.context(self.own, [bytes.fromhex(certificate)], server=False)

    def _hear(self) -> str:
        assert self.sender.stdout is not None
        return self.sender.stdout.readline()

    def _ticket(self, certificate: bytes = b"") -> bytes:
        assert self.sender.stdin is not None
        self.sender.stdin.write(f"{certificate.hex()}\n")
        self.sender.stdin.flush()
        return bytes.fromhex(self._hear())

    def ours(self) -> float:
        """Seconds of `fetch`, from the first connection to the last verified chunk."""
        return self._fetch(Peer("bench", self.address, self._ticket(), "the shard"))

    def encrypted(self) -> float:
        """The same with `bulk_tls`."""
        return self._fetch(Peer("bench", self.sealed, self._ticket(self.own.public), "the shard", self.tls))

    def _fetch(self, peer: Peer) -> float:
        missing = Missing(self.lengths, self.digests)
        began = time.perf_counter()
        fetch(peer, missing, Part(self.target, HEADER, self.nbytes))
        return time.perf_counter() - began

    def bare(self) -> float:
        """Seconds of the simplest program that copies well: `sendfile` there, here `recv_into` the file, which it has
        mapped with all its pages. Nothing is checked."""
        began = time.perf_counter()
        flags = mmap.MAP_SHARED | mmap.MAP_POPULATE
        with mmap.mmap(self.target, HEADER + self.nbytes, flags=flags) as mapped, memoryview(mapped) as window:
            with socket.create_connection(("127.0.0.1", self.port)) as line:
                at = HEADER
                while at < len(window):
                    with window[at : at + BARE] as piece:
                        at += line.recv_into(piece)
            return time.perf_counter() - began

    def close(self) -> None:
        """End the sender."""
        self.sender.communicate(timeout=30)


@contextmanager
def bench(nbytes: int) -> Iterator[Bench]:
    """Two slots and a sender, gone afterwards."""
    with (
        tempfile.TemporaryFile(prefix="baftd-bench-", dir="/dev/shm") as source,
        tempfile.TemporaryFile(prefix="baftd-bench-", dir="/dev/shm") as target,
    ):
        for slot in (source, target):
            os.posix_fallocate(slot.fileno(), 0, HEADER + nbytes)
        one = Bench(source.fileno(), target.fileno(), nbytes)
        try:
            yield one
        finally:
            one.close()


def bulk(report: Report, *, nbytes: int, rounds: int) -> None:
    """Add the figures of the bulk channel to `report`."""
    with bench(nbytes) as one:
        series = interleave({"ours": one.ours, "encrypted": one.encrypted, "bare": one.bare}, rounds)
    size = nbytes / 1e9
    report.add(
        "bulk_ratio",
        ratio(series["bare"], series["ours"]),
        unit="",
        goal=0.8,
        better="higher",
        how=f"{size:.2f} GB, two processes, loopback: sendfile + recv_into the mapped file / fetch, digests checked",
    )
    report.add(
        "bulk_gbps",
        median([size / seconds for seconds in series["ours"]]),
        unit="GB/s",
        goal=None,
        better="higher",
        how="slot to slot, digests checked",
    )
    report.add(
        "bulk_tls_ratio",
        ratio(series["ours"], series["encrypted"]),
        unit="",
        goal=None,
        better="higher",
        how="the same fetch in clear / with bulk_tls",
    )
    report.steady("bulk_ratio", series["bare"])


def restores(report: Report, cases: Sequence[Case], *, nbytes: int, rounds: int, clear: bool = True) -> None:
    """Add what it takes to restore two ranks of `nbytes`, from each tier and on several maps of ranks to nodes.
    `clear`: let no slots of one job lie beside those of the next."""
    series: dict[str, list[Restore]] = {case.name: [] for case in cases}
    with jobs() as running:
        for _ in range(rounds):
            for case in cases:
                series[case.name].append(running.measure(case, nbytes))
                if clear:
                    running.clear()
    for case in cases:
        taken = series[case.name]
        ours, copied = [one.resumed for one in taken], [one.copied for one in taken]
        report.add(
            f"restore_ratio_{case.name}",
            ratio(copied, ours),
            unit="",
            goal=None,
            better="higher",
            how="both ranks read these bytes from their files into their arrays, unchecked / the restore",
        )
        report.add(
            f"restore_s_{case.name}",
            median(ours),
            unit="s",
            goal=None,
            better="lower",
            how=f"2 ranks of {nbytes / 1e9:.3g} GB, last resume() called until all have returned: {case.how}",
        )
        report.steady(f"restore_ratio_{case.name}", copied)
        if case is CASES[0]:
            again(report, "large", nbytes, taken)


def restarts(report: Report, *, nbytes: int, rounds: int) -> None:
    """Add the time from a rank's death to training again, for a job with small state."""
    with jobs() as running:
        again(report, "small", nbytes, [running.measure(CASES[0], nbytes) for _ in range(rounds)])


def again(report: Report, name: str, nbytes: int, taken: list[Restore]) -> None:
    """Add the figures of starts after a SIGKILL: in all, and baftd's part of it."""
    of = f"2 ranks of {nbytes / 1e9:.3g} GB"
    report.add(
        f"again_s_{name}",
        median([one.own + one.joined + one.resumed for one in taken]),
        unit="s",
        goal=None,
        better="lower",
        how=f"{of}: SIGKILL of one until all train again, with the start of their processes",
    )
    report.add(
        f"again_baftd_ms_{name}",
        median([1e3 * (one.joined + one.resumed) for one in taken]),
        unit="ms",
        goal=None,
        better="lower",
        how="of that, from the moment when the last process has its arrays and attaches",
    )


def main() -> None:
    """Measure, print, exit 0: a goal not met is printed as not met."""
    if sys.argv[1:2] == ["--send"]:
        send(int(sys.argv[2]), int(sys.argv[3]))
        return
    parser = arguments(__doc__ or "")
    parts = ["bulk", "restores", *(case.name for case in CASES), "restarts"]
    parser.add_argument("--only", choices=parts, help="one part of the figures, or one of the restores")
    needed = f"state of a rank that is restored [700]; {SHARDS} times that is needed in memory"
    parser.add_argument("--mb", type=int, default=700, help=needed)
    options = parser.parse_args()
    quick: bool = options.quick
    report = Report("cluster")
    if options.only in (None, "bulk"):
        bulk(report, nbytes=(64 if quick else 1024) * MIB, rounds=2 if quick else 61)
    if cases := [case for case in CASES if options.only in (None, "restores", case.name)]:
        size = (4 if quick else options.mb) * 10**6
        restores(report, cases, nbytes=size, rounds=1 if quick else 3, clear=not quick)
    if options.only in (None, "restarts") and not quick:  # the restores of --quick are as small
        restarts(report, nbytes=10**6, rounds=11)
    if quick:
        report.note("--quick: sizes and rounds are too small for the figures to mean anything")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
