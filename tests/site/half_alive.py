"""Incidents in which a node or Redis is half alive when the job has to restart, and what each may cost."""

from collections.abc import Callable
from typing import NamedTuple

from tests.site import network

HOUR = 3600
USUAL_STEPS = 4
"""The most that a crash or the loss of a node costs in a site without impairments, with two to spare."""
MAX_RESTARTS = 3
MAX_SECONDS_PER_RESTART = 90
"""Beyond the start-up of the ranks."""


class Kind(NamedTuple):
    begin: Callable
    """Gets the site's `Impairments` and the nodes, and returns the `Impairment`."""
    members: int = 0
    spares: int = 0
    """How many nodes of each sort it impairs. baftd may replace these, and no others."""
    holds_back_shards: bool = False
    """Whether a member's new shards may not get out, so that the steps since it began can be lost."""

    @property
    def nodes(self):
        return self.members + self.spares


KINDS = {
    "blocked_member": Kind(lambda impair, node: impair.block_port(node), members=1, holds_back_shards=True),
    "mute_member": Kind(lambda impair, node: impair.block(node, network.ANY), members=1, holds_back_shards=True),
    "isolated_member": Kind(lambda impair, node: impair.partition(node), members=1, holds_back_shards=True),
    "partition": Kind(lambda impair, *nodes: impair.partition(*nodes), members=2, holds_back_shards=True),
    "blocked_spare": Kind(lambda impair, node: impair.block_port(node), spares=1),
    "slow_link": Kind(lambda impair, node: impair.slow_link(node), members=1, holds_back_shards=True),
    "stalling_daemon": Kind(lambda impair, node: impair.stall(node), members=1, holds_back_shards=True),
    "failing_storage": Kind(lambda impair, node: impair.break_storage(node, "fail"), members=1),
    "hanging_storage": Kind(lambda impair, node: impair.break_storage(node, "hang"), members=1),
    "redis_clock_back": Kind(lambda impair: impair.step_clock(-HOUR)),
    "redis_clock_forward": Kind(lambda impair: impair.step_clock(HOUR)),
    "node_clock_back": Kind(lambda impair, node: impair.step_clock(-HOUR, node), members=1),
    "node_clock_forward": Kind(lambda impair, node: impair.step_clock(HOUR, node), members=1),
    "hanging_redis": Kind(lambda impair: impair.hang_redis()),
}


class Bounds:
    """Checks the cost of one incident that no other overlaps. Create it as the impairment begins."""

    def __init__(self, site, kind):
        self._site, self._kind = site, kind
        self._first_step = site.step

    def on_failure(self):
        """Note the crash or loss that makes the job restart."""
        site = self._site
        self._attempt, self._trained, self._failed_at = site.attempt, site.step, site.log.elapsed

    def is_over(self):
        """Return whether a later attempt has trained a step. Fail once that is overdue."""
        site = self._site
        restarts, seconds = site.attempt - self._attempt, site.log.elapsed - self._failed_at
        start_up = 1.2 * site.spec.start_seconds + site.spec.compile_seconds
        assert restarts <= MAX_RESTARTS, f"the job has restarted {restarts} times for one incident"
        assert seconds <= MAX_RESTARTS * (start_up + MAX_SECONDS_PER_RESTART), f"the job is down for {seconds:.0f} s"
        attempt = site.oracle.lineage[-1]
        if attempt <= self._attempt:
            return False
        resumed = site.oracle.resumes[attempt].step
        safe = self._first_step if self._kind.holds_back_shards else self._trained
        assert resumed >= safe - USUAL_STEPS, f"the job has lost the steps from {resumed} to {self._trained}"
        return True
