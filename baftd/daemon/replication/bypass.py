"""Let the rounds of a job complete without this node, while its links keep it from placing its replicas.

A round needs every node, so one blocked port or slow link would leave all of them without new replicas. Such a node
reports its ranks as *left out* instead. It keeps its own shards of that step like any other node, so the step survives
the loss of every node but this one. The coordinator publishes the reason, for `baftd status`.

A complete round frees the previous one, which still had this node's replicas. The node therefore stays in the rounds
until a step at least as new is durable. Without a durable tier that survives its loss, it is never left out.

Left out or not, a node whose links keep failing or are slow keeps a recent step durable. Its older replicas are no
substitute, because a restore would have to fetch them over the same links. That is all that a job of two nodes can do.
"""

from __future__ import annotations

from math import inf, log2

from baftd.checkpoint.health.node_loss import shares_one_store
from baftd.checkpoint.model.cadence import crosses
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.daemon.job.local_job import LocalJob
from baftd.errors import BaftError, Degraded, NoRoom, Unreachable

MIN_FAILING_SECONDS = 10.0
"""How long links must have failed while training went on. A node that is lost stops that."""
RETRY_SECONDS = 150.0
"""Roughly the seconds between tries to replicate again. A try that fails delays its round."""
DURABLE_SECONDS = 240.0
"""Seconds from the end of one durable write until the next is requested."""
DURABLE_TIMEOUT = 60.0
"""Seconds for which a round waits for the first durable write. The next round waits again."""


class LinkFailure(Degraded):
    """No holder has this node's replicas, because they were unreachable or slow."""

    def __init__(self, message: str, cause: str, *, has_bystanders: bool = True, is_slow: bool = False) -> None:
        super().__init__(message)
        self.cause = cause
        self.has_bystanders = has_bystanders
        """Whether the other nodes could replicate among themselves."""
        self.is_slow = is_slow


class Bypass:
    """Whether this node is left out of the rounds of one attempt."""

    def __init__(self, job: LocalJob, token: FencingToken | None, *, expects_replicas: bool = False) -> None:
        self._job = job
        self.token = token
        self._expects_replicas = expects_replicas
        """Whether the attempt has other nodes, and the settings ask for replicas on them."""
        self.reason = ""
        """Why it is left out or waits to be, or "" if it takes part."""
        self.failed_retries = 0
        self._trying_since: tuple[int, float] | None = None
        """The job's step and the time at the first try since the last success."""
        self._retry_after = 0
        self._needed_step = 0
        """The step that must be durable first."""
        self._durable = job.view.durable if job.view is not None else None
        self._durable_at = -inf
        """When this attempt last saw a new durable step, or requested one."""

    def begin_try(self, checkpoint: CheckpointId) -> bool:
        """Return True if the node tries to place its replicas in this round.

        Tries depend on step numbers, because the members of a parity group can only succeed together.
        """
        self._observe_durable()
        if self._trying_since is None:
            self._trying_since = (self._job.highest_step, self._job.context.clock())
        placement = self._job.replicas.placement
        is_expected, placement.is_expected_in_group = placement.is_expected_in_group, False
        return not self.reason or is_expected or crosses(self._retry_after, checkpoint.step, self._retry_steps())

    def _retry_steps(self) -> int:
        """Return a power of two, so that nodes with slightly different step times still meet."""
        step_seconds = self._job.progress.median_step or RETRY_SECONDS
        return 1 << max(0, round(log2(RETRY_SECONDS / step_seconds)))

    def on_placed(self, checkpoint: CheckpointId) -> None:
        """Record that the node's replicas are on other nodes."""
        if self.reason:
            self._job.log.info("rejoined_replication", step=checkpoint.step)
        self.reason = ""
        self.failed_retries = 0
        self._trying_since = None

    async def ensure_recent_durable(self, checkpoint: CheckpointId) -> None:
        """Request a durable write unless one is running or has ended recently. Call it while links fail or are slow."""
        job, now = self._job, self._job.context.clock()
        self._observe_durable()
        is_writing = job.view is not None and bool(job.view.persist)
        if self.token is None or is_writing or now - self._durable_at < DURABLE_SECONDS:
            return
        try:
            if await self._can_be_covered(checkpoint):
                await job.durable.request(self.token, checkpoint.step)
                self._durable_at = now  # A write that fails is not repeated in every round.
        except Unreachable as error:  # The next round asks again.
            job.log.debug("coordinator_away", why=str(error))

    def _observe_durable(self) -> None:
        durable = self._job.view.durable if self._job.view is not None else None
        if durable != self._durable:
            self._durable = durable
            self._durable_at = self._job.context.clock()

    async def on_failure(self, checkpoint: CheckpointId, error: BaftError) -> bool:
        """Record a failed try. Return True if the node is to be left out, which takes `wait_until_covered`."""
        job, now = self._job, self._job.context.clock()
        self._retry_after = job.highest_step + self._retry_steps() // 4
        if isinstance(error, NoRoom):  # All nodes must learn of that. See `fallback.py`.
            return False
        if self.reason:
            self.failed_retries += 1
            return True
        if not isinstance(error, LinkFailure | Unreachable):
            return False
        assert self._trying_since is not None
        first_step, first_at = self._trying_since
        has_lasted = job.highest_step > first_step + 1 and now - first_at >= MIN_FAILING_SECONDS
        is_slow = isinstance(error, LinkFailure) and error.is_slow
        if not (is_slow or has_lasted):
            return False
        await self.ensure_recent_durable(checkpoint)
        if not (isinstance(error, LinkFailure) and error.has_bystanders):
            return False
        if job.durable.requests.failure or not await self._can_be_covered(checkpoint):
            return False
        replicated = job.view.peer if job.view is not None else None
        self._needed_step = (replicated or checkpoint).step
        self.reason = error.cause[:3000]
        job.log.warning("left_out_of_replication", step=checkpoint.step, why=self.reason)
        return True

    async def _can_be_covered(self, checkpoint: CheckpointId) -> bool:
        """Return True if a durable write could stand in for missing replicas of `checkpoint`."""
        context = self._job.context
        is_resume = self.token is None or checkpoint.epoch != self.token.epoch
        if is_resume or context.tier is None or not self._expects_replicas:
            return False
        nodes = await context.coordinator.nodes(max_age=context.settings.node_lease)
        return nodes.derive(shares_one_store)

    async def wait_until_covered(self, checkpoint: CheckpointId) -> None:
        """Request a durable write if one is due, and wait for the first. Raises `Degraded` if that is still missing."""
        job = self._job
        assert self.token is not None
        if self._is_covered():
            await self.ensure_recent_durable(checkpoint)
        else:
            await job.durable.request(self.token, self._needed_step)
        await job.wait_until(lambda: self._is_covered() or job.durable.requests.failure, DURABLE_TIMEOUT)
        if not self._is_covered():
            reason = self.reason
            if job.durable.requests.failure:
                self.reason = ""
            raise Degraded(f"node {job.context.node} has no replicas, and no recent durable checkpoint: {reason}")

    def _is_covered(self) -> bool:
        durable = self._job.view.durable if self._job.view is not None else None
        if durable is None or durable.step < self._needed_step:
            return False
        return not self._job.machine.history.divergence(durable)
