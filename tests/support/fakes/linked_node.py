"""Nodes whose daemons ask one another, without the daemons: `Mesh` in the test's own loop, `main` in a process that can
be killed and frozen."""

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

from baftd.checkpoint.model.membership import NodeFacts
from baftd.errors import BaftError, Unreachable
from baftd.wire.keys import AllowList, load_keys, make_keys
from baftd.wire.link import Pulse
from baftd.wire.links import Links
from baftd.wire.messages.nodes import Holdings, HoldingsRequest, NodeReply, NodeRequest
from scripts.harness.daemon import ROOT
from scripts.harness.zygote import Forked, Zygote

QUICK = Pulse(every=0.1, patience=0.5, connect=1.0)
"""For tests in which a peer says nothing."""

Answering = Callable[[str, NodeRequest], Awaitable[NodeReply]]


def question(node: str, job: str = "gpt", *, to: str = "") -> HoldingsRequest:
    """Some request of `node`. `to` is for those that do not use `Links`."""
    return HoldingsRequest(node=node, job=job, to=to)


async def say_who_asks(node: str, message: NodeRequest) -> NodeReply:
    """Answers with the name of who asks. A question about the job "long" is answered never."""
    if isinstance(message, HoldingsRequest) and message.job == "long":
        await asyncio.Event().wait()
    return Holdings(inventories=[node.encode()])


class Mesh:
    """Nodes by name, and the registry in which they find one another."""

    def __init__(self, keys: Path | None = None) -> None:
        """`keys`: a directory for the keys of all; None: they have none."""
        self.keys = keys
        self.facts: dict[str, NodeFacts] = {}
        self.found: list[str] = []
        """Nodes that were looked up, in order."""
        self._links: list[Links] = []
        self._processes: list[Forked] = []

    async def add(self, node: str, answer: Answering = say_who_asks, **options: Any) -> Links:
        """A node in this loop."""
        if self.keys is not None:
            self.allow(node)
        links = open_node(node, self.keys, self.find, answer, **options)
        self._links.append(links)
        await links.start()
        self.facts[node] = NodeFacts(node, "0" * 32, control=links.address, key=links.key)
        return links

    async def fork(self, node: str, zygote: Zygote) -> Forked:
        """A node in a process of its own."""
        if self.keys is not None:
            self.allow(node)
        arguments = [node, *([str(self.keys)] if self.keys is not None else [])]
        process = zygote.start(__name__, arguments, env={}, cwd=ROOT, stdout=subprocess.PIPE, stderr=sys.__stderr__)
        self._processes.append(process)
        assert process.stdout is not None
        address, key = json.loads(await asyncio.to_thread(process.stdout.readline))
        self.facts[node] = NodeFacts(node, "0" * 32, control=address, key=key)
        return process

    def allow(self, node: str) -> None:
        """Make the node's keys if it has none, and put it on the list that all share."""
        assert self.keys is not None
        keys = load_keys(self.keys / node) or make_keys(self.keys / node)
        with (self.keys / "allowed").open("a") as file:
            file.write(f"{node} {keys.public}\n")

    async def find(self, node: str) -> NodeFacts:
        """The registry."""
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
    node: str, keys: Path | None, find: Callable[[str], Awaitable[NodeFacts]], answer: Answering, **options: Any
) -> Links:
    """`Links` on a free loopback port, with the keys that `Mesh.allow` made."""
    if keys is not None:
        options = {"keys": load_keys(keys / node), "allowed": AllowList(keys / "allowed"), **options}
    return Links(node, **{"listen": "127.0.0.1:0", "find": find, "answer": answer, **options})


async def _answer_until_killed(node: str, keys: Path | None) -> None:
    links = open_node(node, keys, Mesh().find, say_who_asks)
    print(json.dumps([await links.start(), links.key]), flush=True)
    await asyncio.Event().wait()


def main() -> None:
    """NODE [KEYS]: say address and key as JSON, then answer until killed."""
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(_answer_until_killed(sys.argv[1], Path(sys.argv[2]) if len(sys.argv) > 2 else None))


# ---------------------------------------------------------------- for tests


def run(test: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run it in a loop of its own, within a deadline."""
    asyncio.run(asyncio.wait_for(test(), 30))


async def until(ready: Callable[[], object], what: str) -> None:
    """Poll `ready` until it is true; fail naming `what` after ten seconds."""
    deadline = time.monotonic() + 10
    while not ready():
        assert time.monotonic() < deadline, f"not within 10 s: {what}"
        await asyncio.sleep(0.005)


async def refusal(asking: Awaitable[object], kind: type[BaftError] = Unreachable) -> BaftError:
    """The error that it ends with, of exactly this kind."""
    with pytest.raises(kind) as caught:
        await asking
    assert type(caught.value) is kind
    return caught.value
