"""Ordered connections between processes, with seeded latency. ZeroMQ and the bulk channel are built on them."""

import itertools

from tests.site.kernel import kernel
from tests.site.loop import serial_hash

LOCAL_LATENCY, REMOTE_LATENCY = 50e-6, 300e-6

listeners = {}
"""By address. An entry stays after its socket is closed, since a node without power does not refuse connections."""
ports = itertools.count(10000)


class Endpoint:
    """A socket of the current process."""

    __hash__ = serial_hash

    def __init__(self, process=None):
        self.process = process or kernel.process
        self.closed = False
        self._arrivals = {}
        self.process.resources[self] = self.close

    def transmit(self, other, function, *args):
        """Call `function` when a packet reaches `other`. Packets from or to a node without power are lost."""
        here, there = self.process.node, other.process.node
        if here.powered and there.powered:
            latency = kernel.delay(LOCAL_LATENCY if here is there else REMOTE_LATENCY)
            arrival = self._arrivals[other] = max(self._arrivals.get(other, 0), kernel.now + latency)
            kernel.call_at(arrival, function, *args)

    def close(self):
        self.closed = True
        self.process.resources.pop(self, None)
