"""Messages that a trainer resends after a reconnect take effect once, whenever the copy arrives."""

from __future__ import annotations

import asyncio
import dataclasses
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import Any, get_args

import pytest
from msgspec.structs import replace

from baft_client.snapshot.registration import wire_entry
from baftd.daemon.dispatch import resolve
from baftd.daemon.handlers import provision
from baftd.daemon.service import Service, ServiceHooks
from baftd.memory.slot_file import SlotFile
from baftd.wire import messages as m
from baftd.wire.server import Server
from scripts.harness.daemon import RunDirs, wait_until
from tests.support.fakes.wire_rank import WireRank, tensors
from tests.support.own_daemon import own_daemon
from tests.support.sample_requests import sample_request

NEVER_RESENT = (m.Hello, m.Ping, m.Pong, m.Timings)
KINDS = [kind for kind in get_args(m.Request) if kind not in NEVER_RESENT]


@pytest.fixture
def service(run_dirs: RunDirs) -> Iterator[Service]:
    with own_daemon(run_dirs.settings(durable_dir=str(run_dirs.durable)), ServiceHooks()) as (running, _):
        wait_until(lambda: hasattr(running, "dispatcher"), "the daemon's routes")
        yield running


@pytest.fixture
def rank(service: Service, run_dirs: RunDirs) -> Iterator[WireRank]:
    with closing(WireRank(run_dirs, 0, 1, "a" * 32)) as one:
        one.hello()
        one.resume()
        one.restored()
        yield one


def flush(rank: WireRank) -> None:
    """Wait until the daemon has begun to handle everything that was sent."""
    rank.request(m.Ping(), m.Pong)


def wrap_handlers(service: Service, wrapper: Any) -> None:
    """Have `wrapper(handler, peer, message)` handle every message but `Hello`."""
    routes = service.dispatcher.routes
    for kind in routes.keys() - {m.Hello}:
        routes[kind] = dataclasses.replace(routes[kind], handler=partial(wrapper, routes[kind].handler))


@pytest.mark.parametrize("when", ["during", "after", "one-way"])
def test_every_type_is_handled_once(service: Service, rank: WireRank, when: str) -> None:
    handled = []

    def record(handler: Any, peer: Any, message: Any) -> None:
        handled.append((peer, message))

    def answer_all() -> None:
        for peer, message in handled:
            service.context.call_in_loop(service.context.server.send, peer, m.Ack(id=message.id))

    wrap_handlers(service, record)
    requests = [replace(sample_request(kind), id=0 if when == "one-way" else rank.next_id()) for kind in KINDS]
    for request in requests:
        rank.say(request)
    flush(rank)
    if when == "after":
        answer_all()
    rank.reconnect()
    for request in requests:
        rank.say(request)
    if when != "after":
        flush(rank)
    if when == "during":
        answer_all()
    for request in requests:
        if request.id:
            rank.expect(m.Ack, request.id)
    assert [type(message) for _, message in handled] == KINDS


@pytest.mark.parametrize("when", ["during", "after", "timed out"])
def test_a_repeated_declare_keeps_slots_that_are_being_backed(
    service: Service, rank: WireRank, when: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_back, back = threading.Event(), SlotFile.back
    monkeypatch.setattr(provision, "SMALL_POOL_BYTES", 0)
    monkeypatch.setattr(SlotFile, "back", lambda *args, **more: may_back.wait(20) and back(*args, **more))
    rank.entries, context = tensors(0), service.context
    request = m.Declare(rank.token, 0, [*map(wire_entry, rank.entries)], 100, sparse_slots=True, id=rank.next_id())
    if when == "after":
        rank.say(request)
        assert not rank.expect(m.Declared, request.id).grants
    else:
        asyncio.run_coroutine_threadsafe(context.allocation_lock.acquire(), context.loop).result(20)
        rank.say(request)
        flush(rank)
    if when == "timed out":
        request.id = rank.next_id()
    else:
        rank.reconnect()
    rank.say(request)
    if when != "after":
        flush(rank)
        context.call_in_loop(context.allocation_lock.release)
    rank.declared = rank.expect(m.Declared, request.id)
    may_back.set()
    assert rank.declared.slots[0].slot == 0
    for step in range(1, 5):
        rank.snapshot(step)
        rank.wait_committed(step)


def test_a_new_session_of_the_process_may_reuse_ids(service: Service, rank: WireRank, run_dirs: RunDirs) -> None:
    request = m.StatusRequest(id=rank.next_id())
    rank.say(request)
    before = rank.expect(m.StatusReply, request.id).counters["messages"]
    with closing(WireRank(run_dirs, 0, 1, rank.incarnation)) as later:
        later.hello()
        later.say(request)
        assert later.expect(m.StatusReply, request.id).counters["messages"] > before


TRAINER = """
import numpy, baft_client
weights = numpy.zeros(1000)
with baft_client.attach_arrays("job", {"w": weights}) as ckpt:
    for step in range(ckpt.resume(), 3):
        with ckpt.update():
            weights += 1
        ckpt.step()
        ckpt.save(pin="best")
"""


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("when", ["during", "after"])
def test_a_job_finishes_although_each_request_loses_its_connection(
    service: Service, run_dirs: RunDirs, when: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    arrivals: Counter[int] = Counter()
    handled: Counter[str] = Counter()
    dispatch, send = service.dispatcher.dispatch, Server._send
    disconnect = m.ErrorReply("usage", "reconnect", field="hello")

    async def count(peer: Any, message: Any) -> None:
        if message.id and not isinstance(message, m.Hello):
            arrivals[message.id] += 1
        await dispatch(peer, message)

    async def handle(handler: Any, peer: Any, message: Any) -> Any:
        handled[type(message).__name__] += 1
        if when == "during" and arrivals[message.id] == 1 and not isinstance(message, m.Resume):  # it cannot wait
            client = service.clients.of_peer(peer)
            send(service.context.server, peer.identity, disconnect)
            await asyncio.to_thread(wait_until, lambda: arrivals[message.id] > 1, "the resent request")
            peer = client.peer
        return await resolve(handler(peer, message))

    def lose_first_reply(server: Server, identity: bytes, reply: Any) -> bool:
        return send(server, identity, disconnect if arrivals[reply.id] == 1 else reply)

    service.dispatcher.dispatch = count
    wrap_handlers(service, handle)
    monkeypatch.setattr(Server, "_send", lose_first_reply)
    monkeypatch.setattr(provision, "SMALL_POOL_BYTES", 0)
    env = run_dirs.environ()
    subprocess.run([sys.executable, "-c", TRAINER], env=env, cwd=run_dirs.base, timeout=100, check=True)
    assert min(arrivals.values()) > 1
    assert (run_dirs.durable / "job" / "step-3.e1" / "MANIFEST").exists()
    assert [handled[name] for name in ("Restored", "Save", "Finish")] == [1, 3, 1]
    assert not service.jobs
    assert all(client.has_ended for client in service.clients)
