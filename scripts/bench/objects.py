"""Benchmark the durable tier against a raw object store: uploading and committing a shard, and reading it back.

Without --url, the store is a local moto S3 server. It is written in Python and dominates the time, so its ratios show
only that baftd adds no large overhead.
"""

from __future__ import annotations

import itertools
import mmap
import os
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager

import obstore
import xxhash
from _ports import free_port
from _report import Report, interleave, make_parser, median, ratio, timed

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.serialization.shard import CHUNK
from baftd.storage.base.interface import CommitRequest, FileSink, ShardWrite
from baftd.storage.objectstore.tier import ObjectTier

MIB = 1 << 20
HEADER = 4096
TOKEN = FencingToken(1, "0" * 32)


class Bench:
    """A slot of `nbytes` on tmpfs, and a prefix in the store."""

    def __init__(self, slot: int, nbytes: int, url: str, endpoint: str) -> None:
        self.slot = slot
        self.nbytes = nbytes
        self.tier = ObjectTier(url, node="bench", endpoint=endpoint)
        self.steps = itertools.count(1)
        noise = os.urandom(MIB)
        for offset in range(0, nbytes, MIB):
            os.pwrite(slot, noise, HEADER + offset)
        self.table = [(offset, min(CHUNK, nbytes - offset)) for offset in range(0, nbytes, CHUNK)]
        self.digests = b"".join(xxhash.xxh3_128_digest(os.pread(slot, n, HEADER + at)) for at, n in self.table)
        self.window = memoryview(mmap.mmap(slot, HEADER + nbytes, prot=mmap.PROT_READ))[HEADER:]

    def save(self, checkpoint: CheckpointId) -> None:
        """Write and commit a one-rank checkpoint."""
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
        )
        record = self.tier.write_shard(shard)
        self.tier.commit(
            CommitRequest("bench", checkpoint, [record], plan_digest=bytes(16), token=TOKEN, updates=1, world=1)
        )

    def ours(self) -> float:
        """Time a checkpoint up to its commit, then delete it."""
        checkpoint = CheckpointId(1, next(self.steps))
        seconds = timed(lambda: self.save(checkpoint))
        self.tier.delete("bench", checkpoint)
        return seconds

    def put(self) -> float:
        """Time an unverified `obstore.put` of the same bytes from memory, with default options."""
        store = self.tier._store.backend("brief")
        seconds = timed(lambda: obstore.put(store, "plain", self.window))
        obstore.delete(store, "plain")
        return seconds

    def fetch(self, checkpoint: CheckpointId) -> float:
        """Time a verified download of the shard into the slot."""
        sink = FileSink(self.slot, HEADER, self.nbytes)
        return timed(lambda: self.tier.fetch("bench", checkpoint, 0, sink))

    def get(self, checkpoint: CheckpointId) -> float:
        """Time `obstore.get` of the same object into memory."""
        name = f"bench/{checkpoint}/rank-00000.safetensors"
        return timed(lambda: obstore.get(self.tier._store.backend("brief"), name).bytes())


@contextmanager
def moto() -> Iterator[tuple[str, str]]:
    """Start a local S3 server and yield a bucket URL and the server's endpoint."""
    port = free_port()
    endpoint = f"http://127.0.0.1:{port}"
    os.environ.update(AWS_ACCESS_KEY_ID="bench", AWS_SECRET_ACCESS_KEY="bench", AWS_REGION="us-east-1")
    command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
    server = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        deadline = time.monotonic() + 60
        while True:
            try:
                urllib.request.urlopen(urllib.request.Request(f"{endpoint}/bench", method="PUT"), timeout=10).close()
                break
            except OSError:
                if server.poll() is not None or time.monotonic() > deadline:
                    raise
                time.sleep(0.05)
        yield "s3://bench/durable", endpoint
    finally:
        server.terminate()
        server.wait(10)


def bench_object_store(report: Report, *, nbytes: int, rounds: int, url: str, endpoint: str) -> None:
    """Report the throughput of the store at `url`."""
    with tempfile.TemporaryFile(prefix="baftd-bench-", dir="/dev/shm") as slot:
        os.posix_fallocate(slot.fileno(), 0, HEADER + nbytes)
        fixture = Bench(slot.fileno(), nbytes, url, endpoint)
        size = nbytes / 1e9
        uploads = interleave({"ours": fixture.ours, "put": fixture.put}, rounds)
        report.add(
            "upload_ratio",
            ratio(uploads["put"], uploads["ours"]),
            unit="",
            goal=0.9,
            better="higher",
            how=f"write_shard + commit of {size:.2f} GB, with digests and fencing; throughput relative to obstore.put",
        )
        report.add(
            "upload_gbps",
            median([size / seconds for seconds in uploads["ours"]]),
            unit="GB/s",
            goal=None,
            better="higher",
            how="write_shard + commit",
        )
        checkpoint = CheckpointId(1, next(fixture.steps))
        fixture.save(checkpoint)
        downloads = interleave(
            {"fetch": lambda: fixture.fetch(checkpoint), "get": lambda: fixture.get(checkpoint)}, rounds
        )
        report.add(
            "fetch_ratio",
            ratio(downloads["get"], downloads["fetch"]),
            unit="",
            goal=None,
            better="higher",
            how="verified download into a slot; throughput relative to obstore.get",
        )
        fixture.tier.delete("bench", checkpoint)


def main() -> None:
    """Run the benchmark and print the report. A missed goal does not change the exit code."""
    parser = make_parser(__doc__ or "")
    parser.add_argument("--url", help="store prefix, as in durable_url (default: a local moto server)")
    parser.add_argument("--endpoint", default="", help="store endpoint, as in durable_endpoint")
    options = parser.parse_args()
    quick: bool = options.quick
    report = Report("objects")
    sizes = {"nbytes": (9 if quick else 128) * MIB, "rounds": 1 if quick else 7}
    if options.url:
        bench_object_store(report, **sizes, url=options.url, endpoint=options.endpoint)
    else:
        with moto() as (url, endpoint):
            bench_object_store(report, **sizes, url=url, endpoint=endpoint)
        report.note("the store is a local moto server, which is slow and reads the whole object for each range request")
    if quick:
        report.note("--quick is a smoke test; these results are not meaningful")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
