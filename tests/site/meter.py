"""Counts what each node asks of Redis, of other nodes and of file systems, by the kind of call."""

import builtins
import io
import os
from collections import Counter, defaultdict

import msgspec

from tests.site import tcp, zeromq
from tests.site.costs import REDIS_PRICES, price, weigh
from tests.site.kernel import kernel
from tests.site.system import real_cpu_time, replace

QUANTITIES = {
    "redis_calls": "calls to Redis",
    "redis_bytes": "bytes to and from Redis",
    "redis_us": "microseconds of Redis's time, by the model",
    "peers": "other nodes with which it exchanged a message or a shard",
    "connections": "connections to or from other nodes that were opened",
    "messages": "messages to and from other daemons",
    "message_bytes": "their bytes",
    "local_bytes": "bytes between the daemon and the ranks, `baftd run` and commands",
    "file_operations": "calls that name a file, and entries of listed directories",
    "cpu_us": "real CPU microseconds, including the simulation's; the only count that varies between runs",
}
ROSTER_TURN = "roster.turn"
"""The kind of a report to the roster whose sender gets all reports, to decide on them. Its bytes are theirs."""
_FILE_FUNCTIONS = ("open", "stat", "lstat", "mkdir", "rmdir", "unlink", "rename", "replace", "link")


class _Head(msgspec.Struct):
    type: str


class Meter:
    """Counts from its creation on."""

    def __init__(self, site):
        self._durable = os.fspath(site.root / "durable")
        self._counts = defaultdict(lambda: defaultdict(Counter))
        self._peers = defaultdict(set)
        self.all_peers = defaultdict(set)
        """By node, since the start."""
        site.redis.observer = self._on_redis_call
        self._watch_sockets()
        self._watch_files()
        self._watch_cpu()

    def take(self):
        """Return the counts since the last call, by quantity, kind and node."""
        for name, peers in self._peers.items():
            self._counts["peers"]["all"][name] = len(peers)
            self.all_peers[name] |= peers
        counts = {quantity: dict(self._counts[quantity]) for quantity in QUANTITIES}
        self._counts.clear()
        self._peers.clear()
        return counts

    def _add(self, node, quantity, kind, amount=1):
        self._counts[quantity][kind][node.name] += amount

    def _add_to_both(self, here, there, quantity, kind, amount=1):
        for node, peer in ((here, there), (there, here)):
            self._add(node, quantity, kind, amount)
            self._peers[node.name].add(peer.name)

    def _on_redis_call(self, call):
        node, kind, nbytes = call.node, call.kind, call.nbytes
        if kind == "roster.sync" and isinstance(call.reply, list) and call.reply[-1]:
            # A turn is an ordinary report too. In a small cluster, it is a far larger share of a node's reports.
            _, nbytes = weigh(call.reply[-1])
            self._add(node, "redis_bytes", kind, call.nbytes - nbytes)
            kind = ROSTER_TURN
        self._add(node, "redis_calls", kind)
        self._add(node, "redis_bytes", kind, nbytes)
        self._add(node, "redis_us", kind, price(call.work, REDIS_PRICES) * 1e6)

    def _on_message(self, here, there, data):
        kind = msgspec.msgpack.decode(data, type=_Head).type
        if here is there:
            self._add(here, "local_bytes", kind, len(data))
        else:
            self._add_to_both(here, there, "messages", kind)
            self._add_to_both(here, there, "message_bytes", kind, len(data))

    def _on_connection(self, here, there, kind):
        if here is not there:
            self._add_to_both(here, there, "connections", kind)

    def _watch_sockets(self):
        def deliver(sender, receiver, frames, real=zeromq.Socket.deliver):
            self._on_message(sender.process.node, receiver.process.node, zeromq.payload(frames))
            real(sender, receiver, frames)

        def accept(router, dealer, real=zeromq.Router.accept):
            self._on_connection(dealer.process.node, router.process.node, "control")
            real(router, dealer)

        def accept_stream(listener, real=tcp.Listener.accept):
            stream, address = real(listener)
            self._on_connection(stream.peer.process.node, listener.process.node, "bulk")
            return stream, address

        replace(zeromq.Socket, deliver=deliver)
        replace(zeromq.Router, accept=accept)
        replace(tcp.Listener, accept=accept_stream)

    def _on_file_operation(self, operation, path, directory, amount=1):
        descriptor = path if isinstance(path, int) else directory
        path = os.fsdecode(path) if descriptor is None else os.readlink(f"/proc/self/fd/{descriptor}")
        node = kernel.process.node
        if node is None:
            return
        if path.startswith(self._durable):
            self._add(node, "file_operations", f"durable {operation}", amount)
        elif path.startswith(os.fspath(node.site.root)):
            self._add(node, "file_operations", f"local {operation}", amount)

    def _watch_files(self):
        real_listdir = os.listdir

        def counted(name, function):
            def call(path, *args, **options):
                if not isinstance(path, int):
                    self._on_file_operation(name, path, options.get("dir_fd", options.get("src_dir_fd")))
                return function(path, *args, **options)

            return call

        def counted_listing(function):
            def call(path):
                listing = function(path)
                self._on_file_operation("list", path, None)
                # Each rank has at most one unread answer to a probe, depending on the timing of its first steps.
                entries = [name for name in real_listdir(path) if not name.endswith(".probe")]
                self._on_file_operation("entries", path, None, len(entries))
                return listing

            return call

        replace(os, **{name: counted(name, getattr(os, name)) for name in _FILE_FUNCTIONS})
        replace(os, listdir=counted_listing(os.listdir), scandir=counted_listing(os.scandir))
        builtins.open = io.open = counted("open", io.open)

    def _watch_cpu(self):
        def resume(thread, turn, real=kernel.resume):
            began = real_cpu_time()
            real(thread, turn)
            microseconds = (real_cpu_time() - began) * 1e6
            if (process := thread.process).node is not None:
                self._add(process.node, "cpu_us", process.name.rstrip("0123456789"), microseconds)

        replace(kernel, resume=resume)
