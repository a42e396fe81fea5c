"""A real Redis server behind simulated connections, so that the real Lua scripts make the decisions.

The server takes one call at a time, for as long as `costs.py` says. A restart is simulated, so `INFO` is answered here.
"""

import asyncio
import functools
import hashlib
from collections import deque
from typing import NamedTuple

import redis

from tests.site.costs import REDIS_PRICES, Core, price, weigh
from tests.site.kernel import kernel
from tests.site.loop import Mailbox
from tests.site.network import REMOTE_LATENCY
from tests.site.redis_script import Work, adapt, meter
from tests.site.system import UNIX_EPOCH, replace

_NO_WORK = Work()
_EPSILON = 1e-9


class Call(NamedTuple):
    node: object
    command: tuple
    script: str
    nbytes: int
    """Of the command and its reply."""
    work: dict[str, int]
    """In the units of `REDIS_PRICES`."""
    reply: object

    @property
    def kind(self):
        """Name a script's call by its first key and its first argument, and any other by its command."""
        if not self.command[0].startswith("EVAL"):
            return self.command[0]
        _, _, key_count, first_key, *rest = self.command
        script = "job" if first_key.endswith(":state") else first_key.split(":")[1]
        return ".".join([script, *rest[key_count - 1 : key_count]])


class _Script(NamedTuple):
    text: str
    metered_digest: bytes


class RedisProxy:
    def __init__(self, path):
        self.running = True
        self.silent_for = set()
        """The names of the nodes whose packets are held up."""
        self.is_hung = False
        """Whether the packets of all nodes are held up."""
        self.elsewhere = set()
        """The names of the nodes that reach another database."""
        self._database = 0
        self.run_id = 1
        self.observer = lambda call: None
        """Gets each `Call` as it is answered."""
        self.slowdown = 1.0
        """A factor on the time of every call."""
        self.clock_offset = 0.0
        """The seconds by which the server's clock is ahead."""
        self.core = Core()
        self._queue = deque()
        self._server = redis.UnixDomainSocketConnection(path=path, socket_timeout=60, protocol=2)
        self._blocked = {}
        self._held = []
        self._scripts = {}

    def install(self):
        from baftd.coordination import redis_link

        replace(redis_link.Address, connection=lambda address, timeout: _Connection(self, timeout))

    def kill(self):
        self.running = False
        self.run_id += 1
        self._scripts.clear()
        while self._blocked:
            self._blocked.popitem()[0].reply(redis.ConnectionError("Connection closed by server."))

    def start(self, *, empty=False):
        if empty:
            self._execute(("FLUSHALL",))
        self.running = True

    def reconnect(self):
        """End the silence. Commands that were held up are executed, although their senders may have given up."""
        self.silent_for.clear()
        self.is_hung = False
        while self._held:
            self.receive(*self._held.pop(0))
        self._serve_blocked()

    def _execute(self, command):
        self._server.send_command(*command)
        try:
            return self._server.read_response()
        except redis.ResponseError as error:
            return error

    def _select(self, connection):
        database = int(connection.node.name in self.elsewhere)
        if database != self._database:
            self._execute(("SELECT", database))
            self._database = database

    def _is_silent_for(self, connection):
        return self.is_hung or connection.node.name in self.silent_for

    def receive(self, connection, command):
        if self._is_silent_for(connection):
            self._held.append((connection, command))
            return
        self._queue.append((connection, command))
        if len(self._queue) == 1:
            self._serve_queue()

    def _serve_queue(self):
        while self._queue and self.core.backlog < _EPSILON:
            self._serve(*self._queue.popleft())
        if self._queue:
            kernel.call_later(self.core.backlog, self._serve_queue)

    def _serve(self, connection, command):
        self._select(connection)
        if not self.running or connection.run_id != self.run_id:
            connection.reply(redis.ConnectionError("Connection refused."))
        elif command[0] == "INFO":
            self._answer(connection, command, self._info.encode())
        elif command[0] == "XREAD":
            at = command.index("BLOCK")
            read = command[:at] + command[at + 2 :]
            if entries := self._execute(read):
                self._answer(connection, read, entries)
            else:
                self._blocked[connection] = read
                kernel.call_later(command[at + 1] / 1000, self._expire, connection, read)
        elif command[0] in ("EVAL", "EVALSHA"):
            self._evaluate(connection, command)
        else:
            self._answer(connection, command, self._execute(command))

    @property
    def _info(self):
        return f"redis_mode:standalone\nrole:master\nrun_id:{self.run_id}\nmaster_replid:{self.run_id}"

    @property
    def script_context(self):
        """The further arguments of an adapted script."""
        return divmod(round((UNIX_EPOCH + kernel.now + self.clock_offset) * 1e6), 1_000_000)

    def _evaluate(self, connection, command):
        name, text, *arguments = command
        digest = text if name == "EVALSHA" else hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest()
        if name == "EVAL":
            self._scripts[digest] = _Script(text, self._execute(("SCRIPT", "LOAD", meter(adapt(text)))))
        if (script := self._scripts.get(digest)) is None:
            self._answer(connection, command, redis.exceptions.NoScriptError())
            return
        result = self._execute(("EVALSHA", script.metered_digest, *arguments, *self.script_context))
        reply, *counts = [result] if isinstance(result, Exception) else result
        work = Work(*counts)
        self._answer(connection, command, reply, script.text, work)
        if work.appends:
            self._serve_blocked()

    def _answer(self, connection, command, reply, script="", inner=_NO_WORK):
        items, nbytes = weigh((command, reply))
        work = {
            "calls": 1,
            "script_kib": len(script) >> 10,
            "commands": inner.commands,
            "items": items + inner.items,
            "kib": (nbytes + inner.nbytes) >> 10,
        }
        self.observer(Call(connection.node, command, script, nbytes, work, reply))
        self.core.occupy(price(work, REDIS_PRICES) * self.slowdown)
        connection.reply(reply, self.core.backlog)

    def _expire(self, connection, read):
        if self._blocked.get(connection) is read:
            del self._blocked[connection]
            if not self._is_silent_for(connection):
                self._answer(connection, read, None)

    def _serve_blocked(self):
        fetch = functools.cache(lambda database, read: self._execute(read))
        for connection, read in list(self._blocked.items()):
            self._select(connection)
            if (entries := fetch(self._database, read)) and not self._is_silent_for(connection):
                del self._blocked[connection]
                self._answer(connection, read, entries)


class _Connection:
    """Replaces `redis.asyncio.Connection`."""

    _writer = None

    def __init__(self, proxy, timeout):
        self.node, self.run_id = kernel.process.node, proxy.run_id
        self._proxy, self._timeout = proxy, timeout
        self._replies = Mailbox()

    async def connect(self):
        """Leave any failure to the first command."""

    async def disconnect(self, nowait):
        """Leave a blocked read to expire."""

    async def send_command(self, *command):
        kernel.call_later(kernel.delay(REMOTE_LATENCY), self._proxy.receive, self, command)

    def reply(self, value, after=0.0):
        kernel.call_later(after + kernel.delay(REMOTE_LATENCY), self._replies.put, value)

    async def read_response(self):
        reply = await self._replies.get(self._timeout)
        if isinstance(reply, Exception):
            raise reply
        items, nbytes = weigh(reply)
        asyncio.get_running_loop().charge(redis_calls=1, redis_items=items, redis_kib=nbytes >> 10)
        return reply
