"""An object store that denies access, hangs, is slow, drops connections or corrupts data."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import obstore
import pytest

from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.errors import Degraded, Fenced, UsageError, VerificationFailed
from baftd.storage.base.interface import BufferSink, CommitRequest
from baftd.storage.objectstore import client, download, parts
from baftd.storage.objectstore.errors import is_invalid_range
from baftd.storage.objectstore.tier import ObjectTier
from tests.support.fakes.faulty_proxy import BadWire
from tests.support.images import PLAN, Slot, make_slot, save, token
from tests.support.object_server import KEYS, ObjectServer

LARGE = 12 << 20
"""Bytes of a shard of several parts, as `small_parts` cuts them."""


@pytest.fixture
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "PART_BYTES", 5 << 20)
    monkeypatch.setattr(parts, "MAX_CONCURRENT_PARTS", 1)
    monkeypatch.setattr(download, "MAX_CONCURRENT_RANGES", 1)


@pytest.fixture
def wire(object_server: ObjectServer) -> Iterator[BadWire]:
    with object_server.proxy() as running:
        yield running


def large(shm: Path, **more: object) -> Slot:
    entries = [TensorEntry("w", "U8", (LARGE,), LARGE)]
    return make_slot(shm, entries=entries, contents={"w": bytes(range(256)) * (LARGE // 256)}, **more)  # type: ignore[arg-type]


def test_a_connection_that_breaks_in_a_part_costs_nothing(
    wire: BadWire, object_server: ObjectServer, shm: Path, small_parts: None
) -> None:
    url = object_server.fresh_url()
    wire.breaks += [3_000_000, 4_000_000]
    tier = ObjectTier(url, node="n0", endpoint=wire.endpoint)
    slot = large(shm)
    saved = save(tier, [slot])
    assert wire.breaks == []
    assert all(line.ok for line in tier.verify("gpt", saved.checkpoint))
    assert object_server.uploads(url) == 0


@pytest.mark.full
def test_a_store_that_hangs_is_given_up(
    wire: BadWire, object_server: ObjectServer, shm: Path, small_parts: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "REQUEST_TIMEOUT", 1.0)
    tier = ObjectTier(object_server.fresh_url(), node="n0", endpoint=wire.endpoint, timeout=2.0)
    slot = large(shm)

    def swallow(done: int) -> None:
        wire.hangs = True

    with pytest.raises(Degraded, match=r"rank 0: \w+://.*(deadline|given up)"):
        slot.write(tier, "gpt", progress=swallow)
    with pytest.raises(Degraded, match=r"is not responding|has not responded"):
        slot.write(tier, "gpt")
    with pytest.raises(Degraded, match=r"is not responding|has not responded"):
        tier.list("gpt")
    wire.hangs = False
    save(tier, [slot])  # the next one is tried, and works


@pytest.mark.full
def test_a_conditional_write_is_repeated_after_one_attempt_times_out(
    wire: BadWire, object_server: ObjectServer
) -> None:
    url = object_server.fresh_url()
    store = client.ObjectStoreClient(url, endpoint=wire.endpoint, clock=time.monotonic, timeout=6.0)
    assert store.children("") == ([], [])
    wire.hangs = True
    recovery = threading.Timer(1.0, setattr, (wire, "hangs", False))
    recovery.start()
    try:
        store.create("fence", b"mine")
    finally:
        recovery.join()
    assert store.read("fence", 100) == b"mine"


@pytest.mark.full
def test_a_store_that_is_too_slow_is_given_up(
    wire: BadWire, object_server: ObjectServer, shm: Path, small_parts: None
) -> None:
    url = object_server.fresh_url()
    wire.rate = 2_000_000
    tier = ObjectTier(url, node="n0", endpoint=wire.endpoint, timeout=2.0)
    with pytest.raises(Degraded, match=r"did not finish before its deadline.*raise durable_timeout"):
        large(shm).write(tier, "gpt")
    wire.rate = None
    assert tier.list("gpt") == []


@pytest.mark.full
def test_a_cancelled_upload_takes_its_parts_back(object_server: ObjectServer, shm: Path, small_parts: None) -> None:
    url = object_server.fresh_url()
    tier = ObjectTier(url, node="n0", endpoint=object_server.endpoint)
    cancel = threading.Event()
    with pytest.raises(Degraded, match="canceled"):
        large(shm).write(tier, "gpt", cancel=cancel, progress=lambda done: cancel.set())
    assert object_server.uploads(url) == 0
    assert object_server.names(url) == ["gpt/EPOCH-1"]


def test_an_epoch_that_is_overtaken_meanwhile_names_nothing(
    object_server: ObjectServer, shm: Path, small_parts: None
) -> None:
    url = object_server.fresh_url()
    tier = ObjectTier(url, node="n0", endpoint=object_server.endpoint)
    with ThreadPoolExecutor(1) as other, pytest.raises(Fenced, match="epoch 1 was superseded by 2"):
        large(shm).write(tier, "gpt", progress=lambda done: other.submit(tier.open_epoch, "gpt", token(2)).result())
    assert object_server.uploads(url) == 0
    assert object_server.names(url) == ["gpt/EPOCH-2"]


def test_several_nodes_commit_at_once(object_server: ObjectServer, shm: Path) -> None:
    url = object_server.fresh_url()
    tiers = [ObjectTier(url, node=f"n{number}", endpoint=object_server.endpoint) for number in range(4)]
    slots = [make_slot(shm, rank=rank, world=4) for rank in range(4)]
    records = [slot.write(tier, "gpt") for slot, tier in zip(slots, tiers, strict=True)]

    def commit(tier: ObjectTier) -> str:
        found = tier.commit(
            CommitRequest(
                "gpt", slots[0].checkpoint, records, plan_digest=PLAN, token=slots[0].token, updates=8, world=4
            )
        )
        return found.state

    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(commit, tiers)) == ["complete"] * 4
    (found,) = tiers[0].list("gpt")
    assert found.state == "complete"
    assert [part.node for part in found.parts] == ["n0", "n1", "n2", "n3"]


def test_one_epoch_goes_to_one_of_many(object_server: ObjectServer) -> None:
    url = object_server.fresh_url()

    def claim(start: int) -> bool:
        tier = ObjectTier(url, node=f"n{start}", endpoint=object_server.endpoint)
        try:
            tier.open_epoch("gpt", token(1, start))
        except Fenced:
            return False
        return True

    with ThreadPoolExecutor(6) as threads:
        assert sum(threads.map(claim, range(1, 7))) == 1


def test_other_bytes_than_were_sent_are_named(object_server: ObjectServer, shm: Path) -> None:
    url = object_server.fresh_url()
    tier = ObjectTier(url, node="n0", endpoint=object_server.endpoint)
    slots = [make_slot(shm, rank=rank, world=3) for rank in range(3)]
    saved = save(tier, slots)
    altered = bytearray(slots[0].image)
    altered[slots[0].chunks[2][0]] ^= 1
    place = f"gpt/{saved.checkpoint}"
    object_server.put(url, f"{place}/rank-00000.safetensors", bytes(altered))
    first, second, third = tier.verify("gpt", saved.checkpoint)
    assert (first.ok, second.ok, third.ok, first.chunk) == (False, True, True, 2)
    assert "affected: " in first.text
    memory = memoryview(bytearray(slots[0].length))
    with pytest.raises(VerificationFailed, match=r"rank 0: .*chunk 2 of"):
        tier.fetch("gpt", saved.checkpoint, 0, BufferSink(memory))
    object_server.put(url, f"{place}/rank-00001.safetensors", slots[1].image[:-1])
    found = tier.describe("gpt", saved.checkpoint)
    assert found is not None
    assert found.state == "damaged"
    assert f"has {slots[1].length - 1} bytes instead of {slots[1].length}" in found.reason
    with pytest.raises(VerificationFailed, match="rank-00001"):
        tier.fetch("gpt", saved.checkpoint, 1, BufferSink(memory))
    object_server.put(url, f"{place}/rank-00002.manifest", b"x")
    with pytest.raises(VerificationFailed, match=r"rank-00002.manifest"):
        tier.fetch("gpt", saved.checkpoint, 2, BufferSink(memory))
    object_server.put(url, f"{place}/MANIFEST", b"x")
    assert tier.list("gpt")[0].state == "damaged"
    assert save(tier, slots[:0] or [make_slot(shm, step=9)]).state == "complete"


def test_who_reads_what_is_deleted_finds_out(object_server: ObjectServer, shm: Path, small_parts: None) -> None:
    tier = ObjectTier(object_server.fresh_url(), node="n0", endpoint=object_server.endpoint)
    slot = large(shm)
    saved = save(tier, [slot])

    class Sink:
        capacity = slot.length

        def write(self, offset: int, data: memoryview) -> None:
            tier_gone.submit(tier.delete, "gpt", saved.checkpoint).result()

    with (
        ThreadPoolExecutor(1) as tier_gone,
        pytest.raises(Degraded, match="was deleted while it was being read"),
    ):
        tier.fetch("gpt", saved.checkpoint, 0, Sink())


def test_a_sweep_removes_what_nobody_can_complete(object_server: ObjectServer, shm: Path) -> None:
    url = object_server.fresh_url()
    tier = ObjectTier(url, node="n0", endpoint=object_server.endpoint)
    whole = save(tier, [make_slot(shm)])
    make_slot(shm, step=9, world=2).write(tier, "gpt")
    assert tier.sweep("gpt").lines == ()  # its other shard may yet come
    tier.open_epoch("gpt", token(2))
    half = make_slot(shm, step=10, world=2, by=token(2)).write(tier, "gpt")
    planned = tier.sweep("gpt", dry_run=True)
    assert len(planned.lines) == 1
    assert "step-9.e1" in planned.lines[0]
    assert tier.sweep("gpt") == planned
    assert tier.sweep("gpt").lines == ()
    assert [(one.checkpoint.step, one.state) for one in tier.list("gpt")] == [(10, "incomplete"), (8, "complete")]
    assert tier.list("gpt")[1] == whole
    assert tier.list("gpt")[0].parts == (half,)


@pytest.mark.full
@pytest.mark.leaks("the library lets go of a connection that had no keys when it is used again, or never")
def test_refusals_are_one_sentence_without_keys(
    object_server: ObjectServer, shm: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    messages: list[str] = []

    def refused(url: str, endpoint: str) -> str:
        with pytest.raises(Degraded) as caught:
            make_slot(shm).write(ObjectTier(url, node="n0", endpoint=endpoint), "gpt")
        messages.append(str(caught.value))
        return messages[-1]

    assert "the bucket does not exist" in refused(f"{object_server.scheme}://no-such-bucket/x", object_server.endpoint)
    with socket.socket() as closed:  # Bound but not listening, so connections are refused.
        closed.bind(("127.0.0.1", 0))
        assert "cannot be reached" in refused("s3://checkpoints/x", f"http://127.0.0.1:{closed.getsockname()[1]}")
    for name in KEYS:
        monkeypatch.delenv(name)
    with socket.socket() as closed:  # Without keys the client asks the metadata service; keep that on this host.
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("AWS_METADATA_ENDPOINT", f"http://127.0.0.1:{closed.getsockname()[1]}")
        assert "no credentials were found for the store" in refused("s3://checkpoints/x", object_server.endpoint)
    for text in messages:
        assert len(text) < 300
        assert not any(value in text for name, value in KEYS.items() if name != "AWS_REGION")


def test_without_the_library_there_is_one_sentence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(__import__("sys").modules, "obstore.store", None)
    with pytest.raises(UsageError, match=r"pip install 'obstore>=0\.11'"):
        ObjectTier("s3://checkpoints/x", node="n0")


def test_a_long_listing_may_take_as_long_as_it_goes_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ten checkpoints of 4,096 ranks are 80 answers of the store, one after the other."""
    import obstore

    pages, pause = 5, 0.3

    async def listing(store: object, prefix: str, *, chunk_size: int) -> AsyncIterator[list[dict[str, object]]]:
        for page in range(pages):
            await asyncio.sleep(pause)
            yield [{"path": f"{prefix}{page}", "size": page, "e_tag": None}]

    store = client.ObjectStoreClient(f"file://{tmp_path}", clock=time.monotonic, timeout=1.0)
    monkeypatch.setattr(obstore, "list", listing)
    assert list(store.list_objects("gpt/")) == [str(page) for page in range(pages)]
    pause = 3.0
    with pytest.raises(Degraded, match="the store has not responded for 1 s"):
        store.list_objects("gpt/")


def test_only_a_rejected_range_counts_as_truncation(object_server: ObjectServer) -> None:
    """Errors quote the URL and the elapsed time, so "416" alone must not turn an outage into damage."""
    name = "gpt/step-416.e1/rank-00416.safetensors"
    options = {"endpoint": object_server.endpoint, "client_options": {"allow_http": True}}
    store = obstore.store.from_url(object_server.fresh_url(), **options)
    obstore.put(store, name, b"short")
    with pytest.raises(Exception, match="416") as truncated:
        obstore.get_range(store, name, start=100, length=10)
    with pytest.raises(Exception, match="416") as other:
        obstore.get_range(obstore.store.from_url("s3://no-such-bucket", **options), name, start=0, length=10)
    assert is_invalid_range(truncated.value)
    assert not is_invalid_range(other.value)
