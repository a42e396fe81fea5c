"""Control channel endpoints without daemons: `Mesh` runs them in the test's loop, `main` in a separate process."""

from __future__ import annotations

import asyncio
import contextlib
import json
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from types import TracebackType
from typing import Any

import pytest

from baftd.checkpoint.model.membership import NodeInfo
from baftd.errors import BaftError, Unreachable
from baftd.wire.keys import AllowList, load_keys, make_keys
from baftd.wire.link import HeartbeatConfig
from baftd.wire.links import Links
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.messages.nodes.inventory import InventoryReply, InventoryRequest
from scripts.harness.daemon import ROOT
from scripts.harness.zygote import Forked, Zygote

QUICK = HeartbeatConfig(interval=0.1, timeout=0.5, connect_timeout=1.0)
"""Short timeouts for tests with an unresponsive peer."""

Answering = Callable[[str, NodeRequest], Awaitable[NodeReply]]


def question(node: str, job: str = "gpt", *, to: str = "") -> InventoryRequest:
    """Return an arbitrary request from `node`. `to` is for callers that do not use `Links`."""
    return InventoryRequest(node=node, job=job, to=to)


async def say_who_asks(node: str, message: NodeRequest) -> NodeReply:
    """Reply with the sender's name. A request for the job "long" is never answered."""
    if isinstance(message, InventoryRequest) and message.job == "long":
        await asyncio.Event().wait()
    return InventoryReply(inventories=[node.encode()])


class Mesh:
    """A set of named nodes and the registry in which they find each other."""

    def __init__(self, keys: Path | None = None) -> None:
        """Create the mesh. `keys` is the directory for all nodes' keys, or None for no keys."""
        self.keys = keys
        self.facts: dict[str, NodeInfo] = {}
        self.found: list[str] = []
        """Nodes that were looked up, in order."""
        self._links: list[Links] = []
        self._processes: list[Forked] = []

    async def add(self, node: str, answer: Answering = say_who_asks, **options: Any) -> Links:
        """Start a node in the current event loop."""
        if self.keys is not None:
            self.allow(node)
        links = open_node(node, self.keys, self.find, answer, **options)
        self._links.append(links)
        await links.start()
        self.facts[node] = NodeInfo(node, "0" * 32, control=links.address, key=links.key)
        return links

    async def fork(self, node: str, zygote: Zygote) -> Forked:
        """Start a node in its own process, which the test can kill or freeze."""
        if self.keys is not None:
            self.allow(node)
        arguments = [node, *([str(self.keys)] if self.keys is not None else [])]
        process = zygote.start(__name__, arguments, env={}, cwd=ROOT, stdout=subprocess.PIPE, stderr=sys.__stderr__)
        self._processes.append(process)
        assert process.stdout is not None
        address, key = json.loads(await asyncio.to_thread(process.stdout.readline))
        self.facts[node] = NodeInfo(node, "0" * 32, control=address, key=key)
        return process

    def allow(self, node: str) -> None:
        """Create the node's keys if necessary, and add it to the shared allow list."""
        assert self.keys is not None
        keys = load_keys(self.keys / node) or make_keys(self.keys / node)
        with (self.keys / "allowed").open("a") as file:
            file.write(f"{node} {keys.public}\n")

    async def find(self, node: str) -> NodeInfo:
        """Look up a node."""
        self.found.append(node)
        if node not in self.facts:
            raise Unreachable(f"there is no node {node}.")
        return self.facts[node]

    async def __aenter__(self) -> Mesh:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for links in self._links:
            await links.close()
        for process in self._processes:
            process.kill()
            process.wait(10)
            if process.stdout is not None:
                process.stdout.close()


def open_node(
    node: str, keys: Path | None, find: Callable[[str], Awaitable[NodeInfo]], answer: Answering, **options: Any
) -> Links:
    """Create `Links` on a free loopback port, with the keys from `Mesh.allow`."""
    if keys is not None:
        options = {"keys": load_keys(keys / node), "allowed": AllowList(keys / "allowed"), **options}
    return Links(node, **{"listen": "127.0.0.1:0", "find": find, "answer": answer, **options})


async def _answer_until_killed(node: str, keys: Path | None) -> None:
    links = open_node(node, keys, Mesh().find, say_who_asks)
    print(json.dumps([await links.start(), links.key]), flush=True)
    await asyncio.Event().wait()


def main() -> None:
    """Print the address and key as JSON, then answer requests until killed. Arguments: NODE [KEYS]."""
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(_answer_until_killed(sys.argv[1], Path(sys.argv[2]) if len(sys.argv) > 2 else None))


# ---------------------------------------------------------------- for tests


def run(test: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run a test coroutine in a new event loop, with a timeout."""
    asyncio.run(asyncio.wait_for(test(), 30))


async def until(ready: Callable[[], object], what: str) -> None:
    """Poll `ready` until it is true; fail naming `what` after 20 seconds."""
    deadline = time.monotonic() + 20
    while not ready():
        assert time.monotonic() < deadline, f"not within 20 s: {what}"
        await asyncio.sleep(0.005)


async def refusal(asking: Awaitable[object], kind: type[BaftError] = Unreachable) -> BaftError:
    """Await a request and return its error, which must be exactly of type `kind`."""
    with pytest.raises(kind) as caught:
        await asking
    assert type(caught.value) is kind
    return caught.value
