"""What the durable tier costs beside an object store itself: a shard sent and committed, and read back into a slot.

Without --url the store is moto's S3 server on this machine. It is written in Python and takes most of the time, so its
ratios say only that nothing is lost beside it.
"""

from __future__ import annotations

import itertools
import mmap
import os
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager

import obstore
import xxhash
from _report import Report, arguments, interleave, median, ratio, timed

from baftd.checkpoint.model.ids import CheckpointId, Token
from baftd.checkpoint.serialization.shard import CHUNK
from baftd.storage.base.interface import FileSink, ShardWrite
from baftd.storage.objectstore.tier import ObjectTier

MIB = 1 << 20
HEADER = 4096
TOKEN = Token(1, "0" * 32)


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
        """A whole durable checkpoint of one rank."""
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
        self.tier.commit("bench", checkpoint, [record], plan_digest=bytes(16), token=TOKEN, updates=1, world=1)

    def ours(self) -> float:
        """From the call to the return of the commit; then deleted."""
        checkpoint = CheckpointId(1, next(self.steps))
        seconds = timed(lambda: self.save(checkpoint))
        self.tier.delete("bench", checkpoint)
        return seconds

    def put(self) -> float:
        """The library's own `put` of the same bytes from memory, as it is by default; nothing checked."""
        store = self.tier._store.bulk
        seconds = timed(lambda: obstore.put(store, "plain", self.window))
        obstore.delete(store, "plain")
        return seconds

    def fetch(self, checkpoint: CheckpointId) -> float:
        """The shard into the slot, every chunk verified."""
        sink = FileSink(self.slot, HEADER, self.nbytes)
        return timed(lambda: self.tier.fetch("bench", checkpoint, 0, sink))

    def get(self, checkpoint: CheckpointId) -> float:
        """The library's own `get` of the same object into memory."""
        name = f"bench/{checkpoint}/rank-00000.safetensors"
        return timed(lambda: obstore.get(self.tier._store.bulk, name).bytes())


@contextmanager
def moto() -> Iterator[tuple[str, str]]:
    """An S3 server in a process of its own: address of a bucket in it, and the server's."""
    with socket.socket() as trial:
        trial.bind(("127.0.0.1", 0))
        port = trial.getsockname()[1]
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


def objects(report: Report, *, nbytes: int, rounds: int, url: str, endpoint: str) -> None:
    """Add the figures of the store at `url` to `report`."""
    with tempfile.TemporaryFile(prefix="baftd-bench-", dir="/dev/shm") as slot:
        os.posix_fallocate(slot.fileno(), 0, HEADER + nbytes)
        one = Bench(slot.fileno(), nbytes, url, endpoint)
        size = nbytes / 1e9
        sent = interleave({"ours": one.ours, "put": one.put}, rounds)
        report.add(
            "upload_ratio",
            ratio(sent["put"], sent["ours"]),
            unit="",
            goal=0.9,
            better="higher",
            how=f"{size:.2f} GB: obstore's put / write_shard + commit, digests and fence included",
        )
        report.add(
            "upload_gbps",
            median([size / seconds for seconds in sent["ours"]]),
            unit="GB/s",
            goal=None,
            better="higher",
            how="write_shard + commit",
        )
        checkpoint = CheckpointId(1, next(one.steps))
        one.save(checkpoint)
        back = interleave({"fetch": lambda: one.fetch(checkpoint), "get": lambda: one.get(checkpoint)}, rounds)
        report.add(
            "fetch_ratio",
            ratio(back["get"], back["fetch"]),
            unit="",
            goal=None,
            better="higher",
            how="obstore's get / the shard verified and in the slot",
        )
        one.tier.delete("bench", checkpoint)


def main() -> None:
    """Measure, print, exit 0: a goal not met is printed as not met."""
    parser = arguments(__doc__ or "")
    parser.add_argument("--url", help="a prefix in a store, as durable_url has it (default: moto's server)")
    parser.add_argument("--endpoint", default="", help="its server, as durable_endpoint has it")
    options = parser.parse_args()
    quick: bool = options.quick
    report = Report("objects")
    sizes = {"nbytes": (9 if quick else 128) * MIB, "rounds": 1 if quick else 7}
    if options.url:
        objects(report, **sizes, url=options.url, endpoint=options.endpoint)
    else:
        with moto() as (url, endpoint):
            objects(report, **sizes, url=url, endpoint=endpoint)
        report.note("the store is moto's server on this machine: it is slow, and reads the whole object for each range")
    if quick:
        report.note("--quick: sizes and rounds are too small for the figures to mean anything")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
