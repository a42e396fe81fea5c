"""The stream sockets of the bulk channel, limited by the network interfaces of both nodes."""

import errno
import os
import selectors
import socket
import struct
from types import SimpleNamespace

from tests.site import network
from tests.site.hardware import PIECE
from tests.site.kernel import WaitQueue, kernel, wait_for
from tests.site.system import replace

PACKET = PIECE // 2
WINDOW = 2 * PIECE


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
        self._ended = self._reset = False

    def is_readable(self):
        return bool(self._received) or self._ended

    def _deliver(self, data):
        self._received += data
        self._ended |= not data
        self.changed.notify()

    def sendall(self, data):
        data, peer = bytes(data), self.peer
        for start in range(0, len(data), PACKET):
            packet = data[start : start + PACKET]
            if len(data) >= PIECE:
                wait_for(lambda: len(peer._received) < WINDOW or self._ended, [self.changed])
                self.process.node.hardware.send(len(packet), peer.process.node.hardware)
            if self._reset:
                raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))
            self._reset = self._ended  # the first write to a closed connection succeeds
            self.transmit(peer, peer._deliver, packet)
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
    if not listener.process.node.powered:
        kernel.sleep(timeout)
        raise TimeoutError("timed out")
    if listener.closed or listener.process.node.bulk_blocked:
        raise ConnectionRefusedError
    here, there = _pair(listener.process)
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


def install():
    from baftd.peers import fetch, server

    sockets = SimpleNamespace(**vars(socket))
    replace(sockets, socket=Stream, socketpair=_pair, create_server=Listener, create_connection=_connect)
    replace(server, socket=sockets)
    replace(fetch, socket=sockets)
    replace(selectors, DefaultSelector=Selector)
    replace(os, sendfile=lambda stream, fd, offset, nbytes: stream.sendall(os.pread(fd, nbytes, offset)))
