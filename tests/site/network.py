"""Ordered connections between processes, with seeded latency. ZeroMQ and the bulk channel are built on them."""

import itertools

from tests.site.kernel import kernel
from tests.site.loop import serial_hash

LOCAL_LATENCY, REMOTE_LATENCY = 50e-6, 300e-6

listeners = {}
"""By address. An entry stays after its socket is closed, since a node without power does not refuse connections."""
ports = itertools.count(10000)

ANY = "any node"
blocked = []
"""Pairs of node names. The connections that the first opens to the second carry no packets."""
_held = []
"""The packets that TCP would deliver once their connection carries any again."""


def is_blocked(opener, listener):
    pairs = ((opener.name, listener.name), (ANY, listener.name), (opener.name, ANY))
    return opener is not listener and any(pair in blocked for pair in pairs)


def unblock(pair):
    """Send the packets that were held up. Of a socket that has given up, only the last one is left, which ends it."""
    blocked.remove(pair)
    packets, _held[:] = list(_held), []
    last = {packet[0]: packet for packet in packets}
    for packet in packets:
        sender, *arguments = packet
        if not sender.closed or packet is last[sender]:
            sender.transmit(*arguments)


class Endpoint:
    """A socket of the current process."""

    __hash__ = serial_hash
    is_opener = False

    def __init__(self, process=None):
        self.process = process or kernel.process
        self.closed = False
        self._arrivals = {}
        self.process.resources[self] = self.close

    def is_cut_off_from(self, other):
        opener, listener = (self, other) if self.is_opener else (other, self)
        return is_blocked(opener.process.node, listener.process.node)

    def transmit(self, other, function, *args):
        """Call `function` when a packet reaches `other`. Packets from or to a node without power are lost."""
        here, there = self.process.node, other.process.node
        if self.is_cut_off_from(other):
            _held.append((self, other, function, *args))
        elif here.powered and there.powered:
            latency = kernel.delay(LOCAL_LATENCY if here is there else REMOTE_LATENCY)
            arrival = self._arrivals[other] = max(self._arrivals.get(other, 0), kernel.now + latency)
            kernel.call_at(arrival, function, *args)

    def close(self):
        self.closed = True
        self.process.resources.pop(self, None)
