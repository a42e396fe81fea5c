"""A real Redis server behind simulated connections, so that the real Lua scripts make the decisions.

Virtual time stands still while the server executes a command. The scripts get the virtual time from their callers.
A restart is simulated, so `INFO` is answered here, also for the scripts.
"""

import functools
import hashlib
import re
import time

import redis

from tests.site.kernel import kernel
from tests.site.loop import Mailbox
from tests.site.network import REMOTE_LATENCY
from tests.site.system import replace


class RedisProxy:
    def __init__(self, path):
        self.running = True
        self.silent_for = set()
        """The names of the nodes whose packets are held up."""
        self.elsewhere = set()
        """The names of the nodes that reach another database."""
        self._database = 0
        self.run_id = 1
        self._server = redis.UnixDomainSocketConnection(path=path, socket_timeout=60, protocol=2)
        self._blocked = {}
        self._held = []
        self._scripts = {}

    def install(self):
        from baftd.coordination import redis_coordinator, redis_link

        replace(redis_link.Address, connection=lambda address, timeout: _Connection(self, timeout))
        coordinator = redis_coordinator.RedisCoordinator
        replace(coordinator, __init__=functools.partialmethod(coordinator.__init__, time=time.time))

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

    def receive(self, connection, command):
        self._select(connection)
        if connection.node.name in self.silent_for:
            self._held.append((connection, command))
        elif not self.running or connection.run_id != self.run_id:
            connection.reply(redis.ConnectionError("Connection refused."))
        elif command[0] == "INFO":
            connection.reply(self._info.encode())
        elif command[0] == "XREAD":
            at = command.index("BLOCK")
            read = command[:at] + command[at + 2 :]
            if entries := self._execute(read):
                connection.reply(entries)
            else:
                self._blocked[connection] = read
                kernel.call_later(command[at + 1] / 1000, self._expire, connection, read)
        elif command[0] in ("EVAL", "EVALSHA"):
            connection.reply(self._evaluate(*command))
            self._serve_blocked()
        else:
            connection.reply(self._execute(command))

    @property
    def _info(self):
        return f"redis_mode:standalone\nrole:master\nrun_id:{self.run_id}\nmaster_replid:{self.run_id}"

    def _evaluate(self, name, script, *arguments):
        digest = script if name == "EVALSHA" else hashlib.sha1(script.encode(), usedforsecurity=False).hexdigest()
        if name == "EVAL":
            script = re.sub(r"call\('INFO', '\w+'\)", f"[[{self._info}]]", script)
            self._scripts[digest] = self._execute(("SCRIPT", "LOAD", script))
        if digest not in self._scripts:
            return redis.exceptions.NoScriptError()
        return self._execute(("EVALSHA", self._scripts[digest], *arguments))

    def _expire(self, connection, read):
        if self._blocked.get(connection) is read:
            del self._blocked[connection]
            if connection.node.name not in self.silent_for:
                connection.reply(None)

    def _serve_blocked(self):
        fetch = functools.cache(lambda database, read: self._execute(read))
        for connection, read in list(self._blocked.items()):
            self._select(connection)
            if (entries := fetch(self._database, read)) and connection.node.name not in self.silent_for:
                del self._blocked[connection]
                connection.reply(entries)


class _Connection:
    """Replaces `redis.asyncio.Connection`."""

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

    def reply(self, value):
        kernel.call_later(kernel.delay(REMOTE_LATENCY), self._replies.put, value)

    async def read_response(self):
        reply = await self._replies.get(self._timeout)
        if isinstance(reply, Exception):
            raise reply
        return reply
