"""A reader of the router never misses a message, although other calls consume the socket's signal."""

import asyncio
import select
from pathlib import Path

import pytest
import zmq

from baftd.wire.router import AsyncRouter


def test_a_send_wakes_the_reader_whose_signal_it_has_consumed(tmp_path: Path) -> None:
    async def run(router: AsyncRouter, dealer: zmq.Socket[bytes]) -> None:
        dealer.send(b"first")
        identity, _ = await asyncio.wait_for(router.recv(), 10)
        reading = asyncio.ensure_future(router.recv())
        await asyncio.sleep(0)
        dealer.send_multipart([b"second", b"third"])
        assert select.select([router.socket.fileno()], [], [], 10)[0]
        while select.select([router.socket.fileno()], [], [], 0)[0]:  # ZeroMQ handles signals only in some sends
            router.send(identity.bytes, b"reply")
        assert [frame.bytes for frame in await asyncio.wait_for(reading, 10)] == [identity.bytes, b"second", b"third"]

        reading = asyncio.ensure_future(router.recv())
        await asyncio.sleep(0)
        router.close(0)
        with pytest.raises(asyncio.CancelledError):
            await asyncio.wait_for(reading, 10)

    with zmq.Context() as context, context.socket(zmq.ROUTER) as socket, context.socket(zmq.DEALER) as dealer:
        socket.linger = dealer.linger = 0
        socket.bind(f"ipc://{tmp_path}/s")
        dealer.connect(f"ipc://{tmp_path}/s")
        asyncio.run(run(AsyncRouter(socket), dealer))
