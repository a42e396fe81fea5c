"""Faults that leave a node, or Redis, half alive. Each lasts until `Impairments.end`."""

import dataclasses
import itertools
import signal
from collections.abc import Callable

from tests.site import network
from tests.site.kernel import kernel

FAST_ETHERNET = 0.0125
"""100 Mbit/s, in GB/s."""


@dataclasses.dataclass(eq=False)
class Impairment:
    repair: Callable
    fields: dict


class Impairments:
    """The methods that begin a fault return its `Impairment`."""

    def __init__(self, site):
        self._site = site
        self.active = []

    def _begin(self, repair, **fields):
        self._site.log.add("FAULT", **fields)
        self.active.append(Impairment(repair, fields))
        return self.active[-1]

    def end(self, *impairments):
        """Repair these faults if they are still active, or else all. Clocks stay as they were set."""
        for impairment in [one for one in reversed(self.active) if one in impairments or not impairments]:
            self._site.log.add("REPAIR", **impairment.fields)
            self.active.remove(impairment)
            impairment.repair()

    def block(self, opener, listener):
        """Drop the packets of the connections that the daemon of `opener` opens to that of `listener`.

        Either can be `network.ANY`. Redis and the ranks' collectives are not affected.
        """
        return self._block((opener, listener))

    def _block(self, *directions):
        pairs = [tuple(getattr(node, "name", node) for node in direction) for direction in directions]
        network.blocked.extend(pairs)
        return self._begin(lambda: [network.unblock(pair) for pair in pairs], blocked=pairs)

    def block_port(self, node):
        return self.block(network.ANY, node)

    def partition(self, one, other=network.ANY):
        return self._block((one, other), (other, one))

    def slow_link(self, node, rate=FAST_ETHERNET):
        """Limit the link that carries the node's shards to `rate` GB/s in each direction."""
        hardware, usual = node.hardware, node.hardware.rates
        hardware.rates = dataclasses.replace(usual, node_network=rate)
        return self._begin(lambda: setattr(hardware, "rates", usual), slow_link=node.name, rate=rate)

    def stall(self, node, seconds=7.0, every=8.0):
        """Stop the node's daemon for `seconds` in each period of `every` seconds."""
        phases = itertools.cycle([(signal.SIGSTOP, seconds), (signal.SIGCONT, every - seconds)])
        is_repaired = False

        def send(number):
            if node.daemon.alive:
                node.daemon.send_signal(number)

        def advance():
            if not is_repaired:
                number, duration = next(phases)
                send(number)
                kernel.call_later(duration, advance)

        def repair():
            nonlocal is_repaired
            is_repaired = True
            send(signal.SIGCONT)

        advance()
        return self._begin(repair, stalls=node.name, seconds=seconds, every=every)

    def break_storage(self, node, how):
        """Let the node's reads and writes of durable shards `fail` with a stale handle, or `hang`."""
        assert how in ("fail", "hang")
        node.hardware.storage_fault = how
        return self._begin(lambda: setattr(node.hardware, "storage_fault", None), storage=node.name, how=how)

    def hang_redis(self):
        """Let Redis accept commands, and answer none until it is repaired."""
        self._site.redis.is_hung = True
        return self._begin(self._site.redis.reconnect, redis="hangs")

    def step_clock(self, seconds, node=None):
        """Set the wall clock of a node, or else that of Redis, forward or back."""
        (node or self._site.redis).clock_offset += seconds
        return self._begin(lambda: None, clock=node.name if node else "redis", seconds=seconds)
