"""Benchmark multi-node operation.

Measures shard transfer between nodes against a plain socket copy, restores of a two-rank job on three nodes against a
plain copy of the same bytes, the bytes that a reshard moves, and the time from a rank or node failure until all ranks
train again.
"""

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

from _cpu import process_cpu_seconds
from _report import Report, interleave, make_parser, median, ratio
from _restores import CASES, SHARDS, Case, Restore, jobs

from baftd.checkpoint.serialization.shard import CHUNK, digest
from baftd.peers import tls
from baftd.peers.certificate import make_certificate
from baftd.peers.fetch import Peer, fetch
from baftd.peers.file_range import FileRange
from baftd.peers.missing import MissingChunks
from baftd.peers.server import BulkServer

MIB = 1 << 20
HEADER = 4096
RECV_BYTES = 8 * MIB
"""Receive size of the baseline copy, in bytes."""


def send(fd: int, nbytes: int) -> None:
    """Run the sending node in its own process.

    Prints the baseline port, the plaintext and TLS addresses and its certificate. Then prints a ticket for each line of
    input, which is either empty or the receiver's certificate.
    """
    listener = socket.create_server(("127.0.0.1", 0))

    def bare() -> None:
        while True:
            line, _ = listener.accept()
            with line:
                at, end = HEADER, HEADER + nbytes
                while at < end:
                    at += os.sendfile(line.fileno(), fd, at, end - at)

    threading.Thread(target=bare, daemon=True).start()
    plaintext, encrypted = BulkServer("127.0.0.1:0"), BulkServer("127.0.0.1:0", certificate=make_certificate())
    print(listener.getsockname()[1], plaintext.start(), encrypted.start(), encrypted.public.hex(), flush=True)
    for line in sys.stdin:
        server, certificate = encrypted if line.strip() else plaintext, bytes.fromhex(line)
        print(server.offer(FileRange(fd, HEADER, nbytes), lambda why: None, certificate=certificate).hex(), flush=True)
    plaintext.close()
    encrypted.close()


class Bench:
    """Two slots of `nbytes` on tmpfs, and a process that serves the first one."""

    def __init__(self, source: int, target: int, nbytes: int) -> None:
        self.target = target
        self.nbytes = nbytes
        self.plain_cpu: list[float] = []
        self.tls_cpu: list[float] = []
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
        port, self.address, self.tls_address, certificate = self._read_line().split()
        self.port = int(port)
        self.certificate = make_certificate()
        self.tls = tls.context(self.certificate, [bytes.fromhex(certificate)], server=False)

    def _read_line(self) -> str:
        assert self.sender.stdout is not None
        return self.sender.stdout.readline()

    def _ticket(self, certificate: bytes = b"") -> bytes:
        assert self.sender.stdin is not None
        self.sender.stdin.write(f"{certificate.hex()}\n")
        self.sender.stdin.flush()
        return bytes.fromhex(self._read_line())

    def ours(self) -> float:
        """Time `fetch`, from the first connection to the last verified chunk."""
        return self._fetch(Peer("bench", self.address, self._ticket(), "the shard"), self.plain_cpu)

    def encrypted(self) -> float:
        """Time `fetch` with TLS."""
        ticket = self._ticket(self.certificate.public)
        return self._fetch(Peer("bench", self.tls_address, ticket, "the shard", self.tls), self.tls_cpu)

    def _fetch(self, peer: Peer, cpu_series: list[float]) -> float:
        """Return the duration of a fetch, and append the CPU seconds of both processes to `cpu_series`."""
        missing = MissingChunks(self.lengths, self.digests)
        cpu_before = self._cpu_seconds()
        began = time.perf_counter()
        fetch(peer, missing, FileRange(self.target, HEADER, self.nbytes))
        seconds = time.perf_counter() - began
        cpu_series.append(self._cpu_seconds() - cpu_before)
        return seconds

    def _cpu_seconds(self) -> float:
        return time.process_time() + process_cpu_seconds(self.sender.pid)

    def bare(self) -> float:
        """Time the baseline: `sendfile` on the sender and `recv_into` a prefaulted mapping here, without
        verification.
        """
        start = time.perf_counter()
        flags = mmap.MAP_SHARED | mmap.MAP_POPULATE
        with mmap.mmap(self.target, HEADER + self.nbytes, flags=flags) as mapped, memoryview(mapped) as window:
            with socket.create_connection(("127.0.0.1", self.port)) as connection:
                at = HEADER
                while at < len(window):
                    with window[at : at + RECV_BYTES] as piece:
                        at += connection.recv_into(piece)
            return time.perf_counter() - start

    def close(self) -> None:
        """Stop the sender."""
        self.sender.communicate(timeout=30)


@contextmanager
def bench(nbytes: int) -> Iterator[Bench]:
    """Create two slots and a sender, and remove them afterwards."""
    with (
        tempfile.TemporaryFile(prefix="baftd-bench-", dir="/dev/shm") as source,
        tempfile.TemporaryFile(prefix="baftd-bench-", dir="/dev/shm") as target,
    ):
        for slot in (source, target):
            os.posix_fallocate(slot.fileno(), 0, HEADER + nbytes)
        fixture = Bench(source.fileno(), target.fileno(), nbytes)
        try:
            yield fixture
        finally:
            fixture.close()


def bench_transfer(report: Report, *, nbytes: int, rounds: int) -> None:
    """Report the throughput of the bulk channel."""
    with bench(nbytes) as fixture:
        series = interleave({"ours": fixture.ours, "encrypted": fixture.encrypted, "bare": fixture.bare}, rounds)
    size = nbytes / 1e9
    report.add(
        "bulk_ratio",
        ratio(series["bare"], series["ours"]),
        unit="",
        goal=0.8,
        better="higher",
        how=f"verified fetch of {size:.2f} GB between two processes over loopback; throughput relative to sendfile + "
        "recv_into",
    )
    report.add(
        "bulk_gbps",
        median([size / seconds for seconds in series["ours"]]),
        unit="GB/s",
        goal=None,
        better="higher",
        how="verified slot-to-slot throughput",
    )
    report.add(
        "bulk_tls_ratio",
        ratio(series["ours"], series["encrypted"]),
        unit="",
        goal=None,
        better="higher",
        how="throughput with bulk_tls relative to plaintext",
    )
    plain_cpu, tls_cpu = fixture.plain_cpu[-rounds:], fixture.tls_cpu[-rounds:]  # without the warm-up
    report.add(
        "tls_cpu_ratio",
        ratio(tls_cpu, plain_cpu),
        unit="",
        goal=1.8,
        better="lower",
        how="CPU time of sender and receiver with TLS, relative to bulk_tls = false",
    )
    for name, cpu_series, how in (("tls", tls_cpu, "with TLS"), ("plain", plain_cpu, "with bulk_tls = false")):
        report.add(
            f"{name}_cpu_s_per_gb",
            median([seconds / size for seconds in cpu_series]),
            unit="s",
            goal=None,
            better="lower",
            how=f"CPU time of sender and receiver {how}",
        )
    report.warn_if_noisy("bulk_ratio", series["bare"])


def bench_restores(report: Report, cases: Sequence[Case], *, nbytes: int, rounds: int, clear: bool = True) -> None:
    """Report restore times for two ranks of `nbytes`, for each tier and rank placement.

    With `clear`, each job's slots are removed before the next job starts.
    """
    series: dict[str, list[Restore]] = {case.name: [] for case in cases}
    with jobs() as running:
        for _ in range(rounds):
            for case in cases:
                series[case.name].append(running.measure(case, nbytes))
                if clear:
                    running.clear()
    for case in cases:
        samples = series[case.name]
        ours, copied = [sample.resume for sample in samples], [sample.plain_copy for sample in samples]
        report.add(
            f"restore_ratio_{case.name}",
            ratio(copied, ours),
            unit="",
            goal=0.3 if case.name == "memory_permuted" else None,
            better="higher",
            how="restore throughput relative to both ranks reading the same files without verification",
        )
        report.add(
            f"restore_s_{case.name}",
            median(ours),
            unit="s",
            goal=None,
            better="lower",
            how=f"2 ranks of {nbytes / 1e9:.3g} GB, from the last resume() call until all return: {case.how}",
        )
        report.warn_if_noisy(f"restore_ratio_{case.name}", copied)
        if case is CASES[0]:
            report_restart(report, "large", nbytes, samples)


def bench_reshard(report: Report, *, nbytes: int) -> None:
    """Report the traffic and memory of the busiest node in a reshard, relative to the bytes that its rank reads."""
    with jobs() as running:
        for name, durable, what in (
            ("reshard_traffic_ratio", False, "bytes received from peers"),
            ("reshard_memory_ratio", True, "shared memory used to load from the durable tier"),
        ):
            report.add(
                name,
                median([running.measure_reshard(nbytes, durable=durable)]),
                unit="",
                goal=1.2,
                better="lower",
                how=f"{nbytes / 1e9:.3g} GB from 2 nodes to 3, busiest node: {what}, relative to what it reads",
            )


def bench_replacement(report: Report, *, rounds: int) -> None:
    """Report how long a job with little state waits when it restarts at once on a replacement node."""
    (case,) = (case for case in CASES if case.lost == "one")
    with jobs() as running:
        seconds = [running.measure(case, 10**6).resume for _ in range(rounds)]
    report.add(
        "replaced_wait_s",
        median(seconds),
        unit="s",
        goal=1.0,
        better="lower",
        how="resume() of 2 ranks of 1 MB while the lease of the lost node is still valid",
    )


def bench_restarts(report: Report, *, nbytes: int, rounds: int) -> None:
    """Report the time from a rank failure until training resumes, for a job with little state."""
    with jobs() as running:
        report_restart(report, "small", nbytes, [running.measure(CASES[0], nbytes) for _ in range(rounds)])


def report_restart(report: Report, name: str, nbytes: int, samples: list[Restore]) -> None:
    """Report the total restart time after a SIGKILL, and baftd's share of it."""
    size = f"2 ranks of {nbytes / 1e9:.3g} GB"
    report.add(
        f"again_s_{name}",
        median([sample.startup + sample.attach + sample.resume for sample in samples]),
        unit="s",
        goal=None,
        better="lower",
        how=f"{size}: from SIGKILL until all ranks train again, including process start-up",
    )
    report.add(
        f"again_baftd_ms_{name}",
        median([1e3 * (sample.attach + sample.resume) for sample in samples]),
        unit="ms",
        goal=None,
        better="lower",
        how="baftd's share: from the time the last rank attaches",
    )


def main() -> None:
    """Run the benchmark and print the report. A missed goal does not change the exit code."""
    if sys.argv[1:2] == ["--send"]:
        send(int(sys.argv[2]), int(sys.argv[3]))
        return
    parser = make_parser(__doc__ or "")
    parts = ["bulk", "restores", *(case.name for case in CASES), "reshard", "replacement", "restarts", "goals"]
    selects = "run only this part or restore scenario; goals selects memory_permuted, reshard and replacement"
    parser.add_argument("--only", choices=parts, help=selects)
    needed = f"state per rank in MB (default: 700); needs {SHARDS} times as much memory"
    parser.add_argument("--mb", type=int, default=700, help=needed)
    options = parser.parse_args()
    quick: bool = options.quick
    report = Report("cluster")
    if options.only in (None, "bulk"):
        bench_transfer(report, nbytes=(64 if quick else 1024) * MIB, rounds=2 if quick else 61)
    size = (4 if quick else options.mb) * 10**6
    scenario = "memory_permuted" if options.only == "goals" else options.only
    if cases := [case for case in CASES if scenario in (None, "restores", case.name)]:
        bench_restores(report, cases, nbytes=size, rounds=1 if quick else 3 if len(cases) > 1 else 7, clear=not quick)
    if options.only in (None, "goals", "reshard"):
        bench_reshard(report, nbytes=2 * size)
    if options.only in (None, "goals", "replacement"):
        bench_replacement(report, rounds=1 if quick else 3)
    if options.only in (None, "restarts") and not quick:  # with --quick, the restores already use a small state
        bench_restarts(report, nbytes=10**6, rounds=11)
    if quick:
        report.note("--quick is a smoke test; these results are not meaningful")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
