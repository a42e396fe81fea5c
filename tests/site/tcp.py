"""The stream sockets of the bulk channel, limited by the network interfaces of both nodes."""

import ctypes
import errno
import mmap
import os
import selectors
import socket
import struct
from collections import Counter
from types import SimpleNamespace

from tests.site import network
from tests.site.hardware import PIECE, use_memory
from tests.site.kernel import WaitQueue, kernel, wait_for
from tests.site.system import replace

PACKET = PIECE // 2
PACKET_SECONDS = 2.0
"""Packets shrink on a shared link, so that each stream receives one about this often."""
WINDOW = 2 * PIECE

_sending, _receiving = Counter(), Counter()
"""The open streams that carry shards, by node."""


class _Socket(network.Endpoint):
    def __init__(self, process=None):
        super().__init__(process)
        self.changed = WaitQueue()
        self._timeout = None

    def setblocking(self, blocking):
        self._timeout = None if blocking else 0

    def settimeout(self, timeout):
        self._timeout = timeout

    def setsockopt(self, level, option, value):
        if (level, option) == (socket.SOL_SOCKET, socket.SO_RCVTIMEO):
            seconds, microseconds = struct.unpack("@ll", value)
            self._timeout = seconds + microseconds / 1e6

    def fileno(self):
        return self

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.close()


class Stream(_Socket):
    def __init__(self, process=None):
        super().__init__(process)
        self.peer = None
        self._received = bytearray()
        self._ended = self._reset = self._is_bulk = False
        self._acknowledged = 0

    def getsockopt(self, level, option, size):
        assert option == socket.TCP_INFO
        return struct.pack("@120xQ", self._acknowledged)

    def _set_bulk(self, is_bulk):
        _sending[self.process.node] += is_bulk - self._is_bulk
        _receiving[self.peer.process.node] += is_bulk - self._is_bulk
        self._is_bulk = is_bulk

    def _packet_bytes(self):
        if not self._is_bulk:
            self._set_bulk(True)
            kernel.sleep(0.01)  # streams that start together see each other
        here, there = self.process.node, self.peer.process.node
        rate = min(
            here.hardware.rates.node_network / max(1, _sending[here]),
            there.hardware.rates.node_network / max(1, _receiving[there]),
        )
        return min(PACKET, int(PACKET_SECONDS * rate / here.hardware.gb_per_byte) + 1)

    def is_readable(self):
        return bool(self._received) or self._ended

    def _deliver(self, data):
        self._received += data
        self._ended |= not data
        self.changed.notify()

    def sendall(self, data):
        data, peer, start = bytes(data), self.peer, 0
        while start < len(data):
            packet = data[start : start + self._packet_bytes()] if len(data) >= PIECE else data
            start += len(packet)
            if len(data) >= PIECE:
                wait_for(lambda: len(peer._received) < WINDOW or self._ended, [self.changed])
                self.process.node.hardware.send(len(packet), peer.process.node.hardware)
            if self._reset:
                raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))
            self._reset = self._ended  # the first write to a closed connection succeeds
            self.transmit(peer, peer._deliver, packet)
            if peer.process.node.powered and not self.is_cut_off_from(peer):
                self._acknowledged += len(packet)
        return len(data)

    send = sendall

    def recv(self, nbytes):
        if not wait_for(self.is_readable, [self.changed], self._timeout):
            raise BlockingIOError
        data = bytes(self._received[:nbytes])
        del self._received[:nbytes]
        self.peer.changed.notify()
        return data

    def recv_into(self, buffer, nbytes, flags):
        data = self.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def shutdown(self, how):
        if how == socket.SHUT_RDWR:
            self._deliver(b"")
        self.transmit(self.peer, self.peer._deliver, b"")

    def close(self):
        super().close()
        self._set_bulk(False)
        self.shutdown(socket.SHUT_RDWR)


class Listener(_Socket):
    def __init__(self, address, family, backlog):
        super().__init__()
        self.backlog = []
        self._address = (address[0], next(network.ports))
        network.listeners[self._address] = self

    def getsockname(self):
        return self._address

    def is_readable(self):
        return bool(self.backlog)

    def accept(self):
        stream = self.backlog.pop(0)
        return stream, (stream.peer.process.node.name, 0)


def _pair(other_process=None):
    here, there = Stream(), Stream(other_process)
    here.peer, there.peer = there, here
    return here, there


def _connect(address, timeout):
    listener = network.listeners[address]
    kernel.sleep(kernel.delay(2 * network.REMOTE_LATENCY))
    if not listener.process.node.powered or network.is_blocked(kernel.process.node, listener.process.node):
        kernel.sleep(timeout)
        raise TimeoutError("timed out")
    if listener.closed or listener.process.node.bulk_blocked:
        raise ConnectionRefusedError
    here, there = _pair(listener.process)
    here.is_opener = True
    listener.backlog.append(there)
    listener.changed.notify()
    return here


class Selector(selectors.BaseSelector):
    def __init__(self):
        self._keys = {}

    def register(self, source, events, data=None):
        self._keys[source] = selectors.SelectorKey(source, -1, events, data)

    def unregister(self, source):
        del self._keys[source]

    def get_map(self):
        return self._keys

    def _ready(self):
        return [(key, key.events) for source, key in self._keys.items() if source.is_readable()]

    def select(self, timeout=None):
        return wait_for(self._ready, [source.changed for source in self._keys], timeout)


def charge_receivers():
    """Charge new pages, and one pass for storing and hashing the data while it is in the CPU cache."""
    from baftd.peers import mapped, xor

    libc, advise, update, add = ctypes.CDLL(None), mapped._madvise, mapped.MappedHasher.update, xor.XorAccumulator.add

    def allocate(address, nbytes, advice):
        present = ctypes.create_string_buffer(-(-nbytes // mmap.PAGESIZE))
        assert libc.mincore(ctypes.c_void_p(address), ctypes.c_size_t(nbytes), present) == 0
        if advice != mmap.MADV_DONTNEED and 0 in present.raw:
            use_memory(nbytes - nbytes % PIECE, "allocate")
        advise(address, nbytes, advice)

    replace(mapped, _madvise=allocate)
    replace(mapped.MappedHasher, update=lambda self, piece: (use_memory(len(piece), "digest"), update(self, piece)))
    replace(xor.XorAccumulator, add=lambda self, piece, at: (use_memory(len(piece), "digest"), add(self, piece, at)))


def install():
    from baftd.peers import fetch, server

    charge_receivers()
    sockets = SimpleNamespace(**vars(socket))
    replace(sockets, socket=Stream, socketpair=_pair, create_server=Listener, create_connection=_connect)
    replace(server, socket=sockets)
    replace(fetch, socket=sockets)
    replace(selectors, DefaultSelector=Selector)
    replace(os, sendfile=lambda stream, fd, offset, nbytes: stream.sendall(os.pread(fd, nbytes, offset)))
