"""An object store that asks its clients to slow down."""

from __future__ import annotations

import asyncio
import json
import threading
import time
from datetime import timedelta
from itertools import pairwise

import pytest

from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.errors import Degraded, Fenced, NoRoom
from baftd.storage.base.forking import copy_shard
from baftd.storage.base.interface import BufferSink
from baftd.storage.base.throttling import LONG_WAIT, StoreThrottled, run_waiting
from baftd.storage.objectstore import client, parts, retry, upload
from baftd.storage.objectstore.errors import is_throttled
from baftd.storage.objectstore.tier import ObjectTier
from tests.support.fakes.throttling_store import ThrottlingStore, refuse_each
from tests.support.images import make_slot, save, token
from tests.support.object_server import AzuriteServer

MANY = 12
"""More refusals than any brief retry survives."""


@pytest.fixture
def front(object_server, monkeypatch):
    """The server's front. All pauses between tries are cut short."""
    for name in ("FIRST_DELAY", "MAX_DELAY", "TRANSIENT_DELAY"):
        monkeypatch.setattr(retry, name, 0.001)
    backoff = {"init_backoff": timedelta(milliseconds=1), "max_backoff": timedelta(milliseconds=2)}
    for retries in ("brief", "long"):
        monkeypatch.setitem(client._RETRY_CONFIGS[retries], "backoff", backoff)
    monkeypatch.setattr(client, "SHORT_WAIT", LONG_WAIT / 2)  # for a busy machine
    monkeypatch.setattr(parts, "PART_BYTES", 5 << 20)
    with ThrottlingStore(object_server.port, object_server.path) as running:
        yield running


@pytest.fixture
def tier(front, object_server):
    return ObjectTier(object_server.fresh_url(), node="n0", endpoint=front.endpoint)


def two_parts(shm):
    size = 6 << 20
    return make_slot(shm, entries=[TensorEntry("w", "U8", (size,), size)], contents={"w": b"abc" * (size // 3)})


@pytest.mark.parametrize(
    ("make", "status"),
    [
        (two_parts, 503),
        pytest.param(make_slot, 503, marks=pytest.mark.full),
        pytest.param(two_parts, 429, marks=pytest.mark.full),
    ],
)
def test_every_request_to_a_checkpoint_and_back_is_repeated(front, tier, shm, make, status):
    front.rule, front.status = refuse_each(MANY), status
    slot = make(shm)
    saved = save(tier, [slot])
    assert [found.state for found in tier.list("gpt")] == ["complete"]
    assert tier.newest_token("gpt") == slot.token
    image = bytearray(slot.length)
    tier.fetch("gpt", saved.checkpoint, 0, BufferSink(memoryview(image)))
    assert image == slot.image
    tier.delete("gpt", saved.checkpoint)
    assert tier.list("gpt") == []


@pytest.fixture
def denied_abort(front, object_server, monkeypatch):
    """Keys that may not abort. obstore aborts only if a part fails while the next one is waiting."""
    if object_server.scheme != "s3":
        pytest.skip("only S3 has multipart uploads")
    monkeypatch.setattr(upload, "plan_parts", lambda *sizes: parts.plan_parts(*sizes)._replace(concurrency=1))
    front.refusal = lambda request, headers: (403, "AccessDenied") if request.startswith("DELETE") else None


@pytest.mark.usefixtures("denied_abort")
@pytest.mark.parametrize("outlasts_long_retries", [False, True])
def test_a_denied_abort_does_not_hide_throttling(front, tier, shm, monkeypatch, outlasts_long_retries):
    if outlasts_long_retries:
        monkeypatch.setitem(client._RETRY_CONFIGS["long"], "max_retries", 0)
        monkeypatch.setattr(upload, "LONG_RETRY_TIMEOUT", 0.0)
    front.rule = lambda request: "partNumber" in request and len(front.refused) < MANY + 2
    save(tier, [two_parts(shm)])
    assert any(request.startswith("DELETE") for request in front.refused)
    assert [found.state for found in tier.list("gpt")] == ["complete"]


@pytest.mark.usefixtures("denied_abort")
def test_denied_parts_are_not_waited_for_if_the_abort_is_denied_too(front, tier, shm):
    front.rule, front.status, front.code = (lambda request: "partNumber" in request), 403, "AccessDenied"
    with pytest.raises(Degraded, match="refused to abort") as caught:
        two_parts(shm).write(tier, "gpt")
    assert "s3:AbortMultipartUpload" in caught.value.hint
    assert [request.split()[0] for request in front.refused] == ["PUT", "DELETE"] * 2


def test_a_streamed_shard_is_read_again(front, tier, object_server, shm):
    saved = save(tier, [two_parts(shm)])
    front.rule = refuse_each(MANY, "partNumber=2" if object_server.scheme == "s3" else "comp=block&")
    record = copy_shard(tier, "gpt", saved.checkpoint, 0, new_job="new", token=token(1))
    assert len(front.refused) > MANY
    assert tier.list("new")[0].parts == (record,)


@pytest.mark.full
def test_a_listing_whose_every_page_is_throttled_is_complete(front, object_server):
    url, names = object_server.fresh_url(), [f"{number:04}" for number in range(1005)]
    direct = object_server.store(url)
    for name in names:
        direct.put(f"gpt/{name}", b"")
    front.rule = refuse_each(MANY)
    store = client.ObjectStoreClient(url, endpoint=front.endpoint, clock=time.monotonic)
    assert list(store.waiting().list_objects("gpt/")) == names


@pytest.mark.parametrize("name", ["MANIFEST", ".manifest", ".safetensors"])
def test_lasting_throttling_is_neither_damage_nor_absence(front, tier, shm, monkeypatch, name):
    slot = make_slot(shm)
    saved = save(tier, [slot])
    monkeypatch.setattr(client, "LONG_WAIT", 0.02)
    monkeypatch.setattr(client, "SHORT_WAIT", 0.01)
    tier = ObjectTier(tier.url, node="n0", endpoint=front.endpoint)
    front.rule = lambda request: request.startswith("GET") and name in request
    with pytest.raises(StoreThrottled, match="has throttled the requests"):
        tier.fetch("gpt", saved.checkpoint, 0, BufferSink(memoryview(bytearray(slot.length))))
    with pytest.raises(StoreThrottled):
        tier.verify("gpt", saved.checkpoint)


def test_a_query_waits_long_only_if_its_caller_asks(front, tier, monkeypatch):
    monkeypatch.setattr(client, "SHORT_WAIT", 0.0)
    tier = ObjectTier(tier.url, node="n0", endpoint=front.endpoint)
    front.rule = refuse_each(MANY)
    assert run_waiting(lambda waited: None, tier.list, "gpt") == []
    with pytest.raises(StoreThrottled):
        tier.list("gpt")


@pytest.mark.parametrize("make", [make_slot, pytest.param(two_parts, marks=pytest.mark.full)])
@pytest.mark.parametrize(
    ("status", "code", "error"), [(403, "AccessDenied", Degraded), (507, "StorageFull", NoRoom), (500, "Bug", Degraded)]
)
def test_other_errors_are_not_waited_for(front, tier, shm, make, status, code, error):
    front.rule = lambda request: request.startswith("PUT") and ".safetensors" in request
    front.status, front.code = status, code
    waits = []
    with pytest.raises(error):
        run_waiting(waits.append, make(shm).write, tier, "gpt")
    assert not waits
    assert front.refused.count(front.refused[0]) < MANY


@pytest.mark.parametrize("make", [make_slot, pytest.param(two_parts, marks=pytest.mark.full)])
def test_a_waiting_write_can_be_canceled(front, tier, shm, make):
    cancel = threading.Event()

    def rule(request):
        if len(front.refused) > 3 * MANY:
            cancel.set()
        return request.startswith("PUT") and ".safetensors" in request

    front.rule = rule
    with pytest.raises(Degraded, match="canceled"):
        make(shm).write(tier, "gpt", cancel=cancel)


@pytest.mark.parametrize("name", ["MANIFEST", ".manifest", ".safetensors"])
def test_a_writer_that_is_fenced_while_it_waits_publishes_nothing(front, tier, object_server, shm, name):
    def rule(request):
        if front.refused or not (request.startswith("PUT") and name in request):
            return False
        tier.open_epoch("gpt", token(2))
        return True

    front.rule = rule
    with pytest.raises(Fenced):
        save(tier, [make_slot(shm)])
    assert not any(stored.endswith(name) for stored in object_server.names(tier.url))


@pytest.mark.parametrize(
    ("scheme", "status", "code"),
    [("gs", 429, "TooManyRequests"), ("gs", 503, ""), ("az", 503, "ServerBusy"), ("az", 500, "OperationTimedOut")],
)
def test_the_other_providers_answers_are_recognized(front, monkeypatch, scheme, status, code):
    account = dict.fromkeys(("client_email", "private_key", "private_key_id"), "")
    account |= {"gcs_base_url": front.endpoint, "disable_oauth": True}
    for name, value in (AzuriteServer.keys | {"GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps(account)}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(client, "SHORT_WAIT", 0.0)
    front.rule = lambda request: True
    front.status, front.code = status, code
    store = client.ObjectStoreClient(f"{scheme}://bucket/prefix", endpoint=front.endpoint, clock=time.monotonic)
    for call in (lambda: store.create("a", b"x"), lambda: store.read("a", 1), lambda: store.list_objects("gpt/")):
        with pytest.raises(StoreThrottled):
            call()


def test_a_name_is_not_taken_for_an_answer():
    assert not is_throttled(Exception("GET /SlowDown/step-503.e1 in 429 ms: status code: 403 Forbidden"))


def test_pauses_grow_differ_between_nodes_and_end_at_the_limit(monkeypatch):
    def times_of_tries():
        now, tries = 0.0, []

        async def sleep(seconds):
            nonlocal now
            now += seconds

        async def request():
            tries.append(now)
            raise OSError("status code: 503 Service Unavailable")

        monkeypatch.setattr(asyncio, "sleep", sleep)
        with pytest.raises(StoreThrottled, match="for 600 s"):
            asyncio.run(retry.Retrier("failed", retry.WaitPolicy(LONG_WAIT), lambda: now).send(request))
        return tries

    tries = times_of_tries()
    pauses = [later - earlier for earlier, later in pairwise(tries)]
    assert pauses[0] < 1
    assert all(2 < pause < 11 for pause in pauses[5:])
    assert tries != times_of_tries()
