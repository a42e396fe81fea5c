"""Surveying a job: ask every live node for its shards and trainers, and decide how long to wait for silent nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from msgspec import structs

from baftd.checkpoint.model.epoch_digests import digest_epochs
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.membership import NodeLease
from baftd.checkpoint.model.metadata import EpochMetadata, ShardInventory, StoredShard, TierName
from baftd.checkpoint.recovery.parity_sources import resolve_parity
from baftd.checkpoint.recovery.planner import format_ranks, newest_restorable
from baftd.checkpoint.recovery.unread import find_unread, next_to_read
from baftd.daemon.job.liveness import judge_attempt
from baftd.daemon.recovery.bystanders import find_bystanders, find_replaced, find_stalling
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.data_movement import DIGESTS, LOADS
from baftd.daemon.runtime.fanout import ask_node, gather_from_live_nodes
from baftd.daemon.runtime.stores import group_by_store
from baftd.errors import BaftError, Unreachable
from baftd.storage.base.recovery import NO_INSTANCE_ID
from baftd.wire.messages.nodes.inventory import InventoryReply, InventoryRequest
from baftd.wire.records import read_inventory

__all__ = ["RETRY_DELAY", "SURVEY_TIMEOUT", "JobSurvey", "SurveyCheck", "Surveyor"]

SURVEY_TIMEOUT = 30.0
"""Seconds without progress for a node to report its shards. It first digests the slots that were sealed last."""

QUICK_SURVEY_TIMEOUT = 3.0
"""The timeout for surveys that only serve a status query."""

RETRY_DELAY = 0.5
"""Seconds before an unreachable daemon is asked again."""


@dataclass(frozen=True)
class JobSurvey:
    """The shards and live trainers of a job on all nodes."""

    inventories: tuple[ShardInventory, ...]
    holdings: Mapping[str, InventoryReply]
    """Node -> its reply."""
    unreachable: Mapping[str, str]
    """Live node that did not answer, and may have a part in the job -> reason."""
    stores: tuple[str, ...] = ()
    """The nodes that reported a durable directory or object store, one for each."""
    coordinator_store: str = ""
    """The coordinator's store ID when it received the inventories' history."""
    leases: tuple[NodeLease, ...] = ()
    """All nodes of the cluster, including those that were not asked."""
    silent: frozenset[str] = frozenset()
    """The `unreachable` nodes that have not even answered with an error."""
    replaced: frozenset[str] = frozenset()
    """The nodes that did not answer or keep stalling, and count as lost because `baftd run` has replaced them."""

    @property
    def durable_problems(self) -> list[str]:
        """Return the distinct reasons why the durable tier could not be read."""
        return list(dict.fromkeys(one.durable_problem for one in self.holdings.values() if one.durable_problem))

    @property
    def unread(self) -> set[CheckpointId]:
        """Return the durable checkpoints whose shards are not in `inventories`. See `Surveyor.survey`."""
        return find_unread(self.inventories)

    @property
    def highest_step(self) -> int:
        """Return the highest step that any node knows."""
        return max((one.reached for one in self.holdings.values()), default=0)

    def last_step_of(self, epoch: int) -> int:
        """Return the step that an attempt has reached. Unlike `highest_step`, it has those just before a crash."""
        reports = [holdings.report for holdings in self.holdings.values() if holdings.report is not None]
        return max((report.step for report in reports if report.epoch == epoch), default=0)

    @property
    def live_trainers(self) -> dict[str, str]:
        """Map each trainer of the current attempt, as `rank 0 (pid 4711) on node a`, to its node."""
        return {
            f"rank {process.rank} (pid {process.pid or 'unknown'}) on node {node}": node
            for node, holdings in sorted(self.holdings.items())
            for process in holdings.living
        }

    @property
    def live_attempt(self) -> dict[str, str]:
        """Return `live_trainers` if `baftd status` would call their attempt alive, and otherwise nothing."""
        reports = {node: one.report for node, one in self.holdings.items() if one.report is not None}
        if not judge_attempt(reports, is_complete=not self.unreachable, leases=self.leases).alive:
            return {}
        return self.live_trainers or {  # They wait for their shards, are finishing, or have yet to reconnect.
            f"{format_ranks(one.present)} on node {node}": node for node, one in sorted(reports.items()) if one.present
        }

    @property
    def is_partial(self) -> bool:
        """Return True if a node, the durable tier or a checkpoint was unavailable."""
        return bool(self.unreachable or self.durable_problems or any(one.unavailable for one in self.inventories))

    def is_complete(self, checkpoint: CheckpointId, tier: TierName) -> bool:
        """Return True if `tier` alone has every shard of `checkpoint`."""
        shards = [
            held.shard
            for inventory in self.inventories
            for held in inventory.shards
            if held.source.tier == tier and held.shard.checkpoint == checkpoint
        ]
        return bool(shards) and len({shard.rank for shard in shards}) == shards[0].world

    def filter_sources(self, keep: Callable[[StoredShard], bool]) -> JobSurvey:
        """Return a copy with only the sources that `keep` accepts. A rebuild from parity counts as one source."""
        kept = (replace(one, shards=tuple(filter(keep, one.shards))) for one in resolve_parity(self.inventories))
        return replace(self, inventories=tuple(kept))

    def without(self, nodes: Collection[str]) -> JobSurvey:
        """Return a copy in which those of `nodes` that did not answer are not missed."""
        unreachable = {node: why for node, why in self.unreachable.items() if node not in nodes}
        return replace(self, unreachable=unreachable, silent=self.silent.intersection(unreachable))

    def without_memory_of(self, nodes: Collection[str]) -> JobSurvey:
        """Return a copy without the slots, replicas and parity of `nodes`."""
        if not nodes:
            return self
        kept = (one for one in self.inventories if one.node not in nodes or one.incarnation == NO_INSTANCE_ID)
        return replace(self, inventories=tuple(kept))

    def of_epoch(self, epoch: int) -> JobSurvey:
        """Return only what one epoch has saved."""
        kept = tuple(
            replace(
                one,
                shards=tuple(held for held in one.shards if held.shard.token.epoch == epoch),
                bad=tuple(entry for entry in one.bad if entry[0].epoch == epoch),
                unavailable=tuple(entry for entry in one.unavailable if entry[0].epoch == epoch),
            )
            for one in self.inventories
        )
        return replace(self, inventories=kept)


SurveyCheck = Callable[[JobSurvey], Awaitable[bool]]
"""Returns True if a survey is sufficient without the replies of its `unreachable` nodes."""


class _Holdings(NamedTuple):
    """A node's reply, with its inventories decoded."""

    reply: InventoryReply
    inventories: list[ShardInventory]


class Surveyor:
    """Collects the `InventoryReply` of every live node."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context

    async def survey(
        self,
        name: str,
        *,
        shards: bool = True,
        hold: bool = True,
        quick: bool = False,
        is_sufficient: SurveyCheck | None = None,
        suspects: Collection[str] = (),
        required: Collection[str] = (),
        waits_for_store: bool = False,
        newest_only: bool = False,
    ) -> JobSurvey:
        """Ask every live node for its trainers of a job and, with `shards`, for its shards.

        The history that the replies prove is forwarded to the coordinator. A node that does not answer is left out if
        it has no part in the job, or has been replaced for that. See `bystanders.py`.

        Args:
            name: Name of the job.
            shards: Whether to include the inventories.
            hold: Make other nodes keep their slots for a while, because a restore will be planned from them.
            quick: Do not wait for salvaging, and only briefly for unresponsive nodes.
            is_sufficient: Decides whether to stop waiting once only silent nodes are left. By default they are awaited
                until their leases expire.
            suspects: The nodes that count as silent from the start.
            required: The nodes that are never left out.
            waits_for_store: Wait for a throttled object store, instead of reporting it as unreadable.
            newest_only: Leave the durable checkpoints `unread` that cannot affect a plan for the newest step. Call
                `read_up_to` or `read_stored` before any other use.
        """
        known = tuple(await self._context.coordinator.nodes(sure=True))
        leases = [lease for lease in known if lease.alive]
        names = {lease.info.name for lease in leases} | {self._context.node}
        # Only one node reports each durable directory.
        stores = group_by_store(self._context.node, leases)
        reporters = {members[0] for members in stores.values()} | {self._context.node}
        epochs = (await self._context.coordinator.history(name)).epochs() if shards else ()
        request = InventoryRequest(
            node=self._context.node,
            job=name,
            shards=shards,
            hold=hold,
            rescue=quick,
            waits_for_store=waits_for_store,
            known_epochs=digest_epochs(epochs),
            durable_from=await self._expected_step(name) if newest_only else 0,
        )
        failed: set[str] = set()
        requests = {
            node: self._request_holdings(
                node,
                structs.replace(request, durable=shards and node in reporters),
                QUICK_SURVEY_TIMEOUT if quick else SURVEY_TIMEOUT,
                failed,
            )
            for node in sorted(names)
        }

        replaced = find_replaced(self._context, name).difference(required)
        bystanders: set[str] | None = None

        async def get_bystanders() -> set[str]:
            nonlocal bystanders
            if bystanders is None:
                bystanders = (await find_bystanders(self._context, name, known, reporters)).difference(required)
            return bystanders

        async def can_stop(results: Mapping[str, _Holdings | BaseException], pending: Collection[NodeLease]) -> bool:
            # A node that accepts the request and sends heartbeats is only slow, for example because it is salvaging.
            overdue = self._context.settings.node_lease / 2
            absent = {*failed, *suspects, *(lease.info.name for lease in pending if lease.silent > overdue)}
            awaited = {lease.info.name for lease in pending} - (absent & replaced)
            if awaited.isdisjoint(required):
                awaited -= await get_bystanders()
            if not awaited:
                return True
            if is_sufficient is None or not awaited <= absent:
                return False
            silent = {node: Unreachable("it is not responding.") for node in awaited}
            try:
                return await is_sufficient(self._combine({**silent, **results}, reporters))
            except Unreachable:  # the coordinator is down, so keep waiting
                return False

        results = await gather_from_live_nodes(self._context, requests, can_stop if is_sufficient else None)
        survey = replace(self._combine(results, reporters), leases=known)
        if survey.unreachable:
            survey = survey.without(await get_bystanders())
        for node, why in survey.unreachable.items():
            self._context.log.warning("node_does_not_answer", job=name, node=node, why=why)
        survey = replace(survey.without(replaced), replaced=frozenset(replaced.intersection(survey.unreachable)))
        if survey.inventories:
            joined = await self._context.coordinator.join(name, self._merged_history(survey.inventories, epochs))
            survey = replace(survey, coordinator_store=joined.view.store)
        if stalling := find_stalling(self._context, name).intersection(replaced, survey.holdings):
            rest = survey.without_memory_of(stalling)
            rest = await self.read_up_to(name, rest, None, waits_for_store=waits_for_store)
            if newest_restorable(await self._context.coordinator.history(name), rest.inventories) is not None:
                return replace(rest, replaced=rest.replaced | stalling)
        return await self.read_up_to(name, survey, None, waits_for_store=waits_for_store)

    async def _expected_step(self, name: str) -> int:
        """Return the step that a restore will probably resume from, and at least 1."""
        committed = (await self._context.coordinator.view(name)).committed
        step = committed.step if committed else (await self._context.coordinator.history(name)).highest_step
        return max(1, step)

    async def read_up_to(
        self, name: str, survey: JobSurvey, at_most: int | None, *, waits_for_store: bool = True
    ) -> JobSurvey:
        """Add the unread checkpoints that can affect a plan for the newest step up to `at_most`."""
        if not survey.unread:
            return survey
        history = await self._context.coordinator.history(name)
        while wanted := next_to_read(history, survey.inventories, at_most):
            survey = await self.read_stored(name, survey, wanted, waits_for_store=waits_for_store)
        return survey

    async def read_stored(
        self, name: str, survey: JobSurvey, checkpoints: Iterable[CheckpointId], *, waits_for_store: bool = True
    ) -> JobSurvey:
        """Add those of `checkpoints` that are unread. If a store fails, all its unread ones become unavailable."""
        wanted = set(checkpoints)
        request = InventoryRequest(
            node=self._context.node, job=name, shards=False, durable=True, waits_for_store=waits_for_store
        )
        requests = {}
        for inventory in survey.inventories:
            if only := [(found.epoch, found.step) for found in inventory.unread if found in wanted]:
                message = structs.replace(request, durable_only=only)
                requests[inventory.node] = self._request_holdings(inventory.node, message, SURVEY_TIMEOUT, set())
        if not requests:
            return survey
        answers = self._combine(await gather_from_live_nodes(self._context, requests), set())
        problems = {node: reply.durable_problem or reply.relocated for node, reply in answers.holdings.items()}
        problems.update(answers.unreachable)
        read = {inventory.node: inventory for inventory in answers.inventories}
        inventories, holdings = [], dict(survey.holdings)
        for inventory in survey.inventories:
            node = inventory.node
            if not inventory.unread or node not in requests:
                inventories.append(inventory)
            elif node in read:
                inventories.append(_with_read(inventory, read[node], wanted))
            else:
                unavailable = [(checkpoint, problems[node]) for checkpoint in inventory.unread]
                inventories.append(replace(inventory, unread=(), unavailable=(*inventory.unavailable, *unavailable)))
                holdings[node] = structs.replace(holdings[node], durable_problem=problems[node])
        return replace(survey, inventories=tuple(inventories), holdings=holdings)

    def _combine(self, results: Mapping[str, _Holdings | BaseException], reporters: set[str]) -> JobSurvey:
        """Build a survey from each node's reply or error. An error of this node is raised."""
        holdings: dict[str, InventoryReply] = {}
        unreachable: dict[str, str] = {}
        inventories: list[ShardInventory] = []
        for node, result in results.items():
            if isinstance(result, _Holdings):
                holdings[node] = result.reply
                inventories += result.inventories
            elif isinstance(result, BaftError) and node != self._context.node:  # the others may have all the shards
                unreachable[node] = result.message
            else:
                raise result
        stores = tuple(sorted(reporters & holdings.keys()))
        silent = frozenset(node for node in unreachable if isinstance(results[node], Unreachable))
        return JobSurvey(tuple(inventories), holdings, unreachable, stores, silent=silent)

    def _merged_history(
        self, inventories: Collection[ShardInventory], known: Iterable[EpochMetadata]
    ) -> ShardInventory:
        """Merge the job history of all inventories into one inventory without shards.

        Nodes have omitted the `known` epochs, which the coordinator may have lost since.
        """
        has_memory = any(inventory.incarnation != NO_INSTANCE_ID for inventory in inventories)
        epochs = [*known] if has_memory else []
        epochs += (epoch for inventory in inventories for epoch in inventory.epochs)
        return ShardInventory(
            self._context.node,
            NO_INSTANCE_ID,
            (),
            tuple(dict.fromkeys(epochs)),
            max(one.highest_step for one in inventories),
            (),
            tuple(dict.fromkeys(bad for one in inventories for bad in one.quarantined)),
        )

    async def _request_holdings(
        self, node: str, message: InventoryRequest, timeout: float, failed: set[str]
    ) -> _Holdings:
        """Request a node's holdings, retrying while its daemon may be restarting with its slots intact.

        A node is added to `failed` when a try fails. `gather_from_live_nodes` cancels the request when it is lost.
        """
        follow = () if not (message.shards or message.durable) else DIGESTS if message.rescue else LOADS
        until = self._context.clock() + self._context.settings.node_lease
        while True:
            try:
                reply = await ask_node(self._context, node, message, InventoryReply, timeout, follow=follow)
                return _Holdings(reply, [read_inventory(record) for record in reply.inventories])
            except Unreachable:
                failed.add(node)
                if not message.hold or node == self._context.node or self._context.clock() >= until:
                    raise
                await asyncio.sleep(RETRY_DELAY)


def _with_read(inventory: ShardInventory, read: ShardInventory, wanted: set[CheckpointId]) -> ShardInventory:
    """Add what a store has answered about the `wanted` checkpoints to its earlier inventory."""
    # Their directory may no longer be mounted. Only a new survey can tell.
    vanished = [(checkpoint, "it has just disappeared from the durable tier.") for checkpoint in read.unread]
    return replace(
        inventory,
        shards=(*inventory.shards, *read.shards),
        bad=(*inventory.bad, *read.bad),
        unavailable=(*inventory.unavailable, *read.unavailable, *vanished),
        unread=tuple(checkpoint for checkpoint in inventory.unread if checkpoint not in wanted),
    )
