"""Ask several daemons at once. Each caller decides what a missing answer means."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from math import floor, inf, log2
from typing import Generic, TypeVar

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.membership import NodeLease
from baftd.checkpoint.model.metadata import StoredShard
from baftd.checkpoint.model.node_view import NodeView
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.data_movement import DIGESTS, Kinds
from baftd.daemon.runtime.delegation import rank_candidates, round_spacing
from baftd.errors import BaftError, ProtocolError, Unreachable
from baftd.wire.messages.nodes import NodeRequest
from baftd.wire.messages.nodes.delegates import DelegatedRequest, IdleQuery, ShardCount, ShardCountQuery, SpreadEnd
from baftd.wire.messages.nodes.durable import ExpediteWrites, IdleProbe, IdleTimes, WritesExpedited
from baftd.wire.messages.nodes.inventory import InventoryReply, InventoryRequest
from baftd.wire.messages.nodes.management import CopyShard
from baftd.wire.records import read_inventory

REQUEST_TIMEOUT = 3.0
"""Seconds for a node to answer from what it has in memory."""
LIVENESS_CHECK_INTERVAL = 1.0
"""Seconds between liveness checks of nodes that have not answered yet."""
FIRST_CHECK_DELAY = 0.02
"""Seconds until the first such check in a wait that may end early. The delay then doubles."""
MAX_REQUEST_SECONDS = 7 * 86400.0
"""The control channel's limit for a request whose timeout follows progress."""
DELEGATE_TIMEOUT = REQUEST_TIMEOUT + 10.0
"""Seconds for a delegate to ask all nodes, of which there may be thousands."""
LONG_DELEGATE_TIMEOUT = 900.0
"""Seconds for a delegate whose own waits follow the progress of other nodes."""
HEDGE_DELAY = 0.5
"""Seconds, beyond the spacing of rounds, after which an urgent request also goes to a second delegate."""

T = TypeVar("T")


@dataclass(frozen=True)
class Answers(Generic[T]):
    """The replies and errors by node. The error of an unresponsive node is `Unreachable`."""

    replies: dict[str, T]
    errors: dict[str, BaftError]
    has_match: bool = False
    """Whether a reply has satisfied the `until_any` of `ask_nodes`."""

    def raise_first_error(self) -> None:
        """Raise unless every node has replied."""
        for error in self.errors.values():
            raise error

    def log_errors(self, context: DaemonContext, job: str) -> None:
        """Log a warning for each node that has not replied."""
        for node, error in self.errors.items():
            context.log.warning("node_does_not_answer", job=job, node=node, why=str(error))


async def live_peers(context: DaemonContext, *, sure: bool = False) -> list[str]:
    """Return the other nodes whose leases have not expired. See `Coordinator.nodes`."""
    leases = await context.coordinator.nodes(sure=sure)
    return [lease.info.name for lease in leases if lease.alive and lease.info.name != context.node]


async def ask_node(
    context: DaemonContext,
    node: str,
    request: NodeRequest,
    reply_type: type[T],
    timeout: float = REQUEST_TIMEOUT,
    *,
    follow: Kinds = (),
) -> T:
    """Send a request to one daemon, which may be this one, and return its reply.

    With `follow`, the timeout starts again whenever such work makes progress for the request's job on that node.
    If it includes durable writes, in which all nodes take part, progress on any node counts.
    """
    job = request.new_job if isinstance(request, CopyShard) else getattr(request, "job", "")
    if follow and job and node != context.node:
        answer = start_optional_task(context.ask(node, request, timeout=MAX_REQUEST_SECONDS))
        stall = start_optional_task(until_stalled(context, job, timeout, follow, None if "write" in follow else [node]))
        try:
            await asyncio.wait([answer, stall], return_when="FIRST_COMPLETED")
            if not answer.done():
                stall.result()
                raise Unreachable(
                    f"the daemon of node {node} does not answer: it has moved no data for {timeout:g} s.",
                    hint="Run `baftd doctor` on that node.",
                )
            reply = answer.result()
        finally:
            answer.cancel()
            stall.cancel()
    else:
        reply = await context.ask(node, request, timeout=timeout)
    if not isinstance(reply, reply_type):
        raise ProtocolError(f"node {node} answered {type(request).__name__} with {type(reply).__name__}.")
    return reply


async def ask_nodes(
    context: DaemonContext,
    nodes: Iterable[str],
    request: NodeRequest,
    reply_type: type[T],
    timeout: float = REQUEST_TIMEOUT,
    until: Callable[[Mapping[str, T]], object] | None = None,
    *,
    follow: Kinds = (),
    until_any: Callable[[T], bool] | None = None,
) -> Answers[T]:
    """Send a request to `nodes` concurrently, and wait for all of them.

    The wait ends early if the replies so far satisfy `until`, or if one satisfies `until_any`.
    """
    answers: Answers[T] = Answers({}, {})
    pending: dict[str, asyncio.Task[T]] = {}
    finished: list[str] = []
    changed = asyncio.Event()

    def on_done(node: str, _: object) -> None:  # `asyncio.wait` would visit every pending task for each reply.
        finished.append(node)
        if until or until_any or len(finished) == len(pending):
            changed.set()

    for node in dict.fromkeys(nodes):
        pending[node] = start_optional_task(ask_node(context, node, request, reply_type, timeout, follow=follow))
        pending[node].add_done_callback(partial(on_done, node))
    order, is_enough = list(pending), False
    try:
        while pending and not is_enough and not (until and until(answers.replies)):
            await changed.wait()
            changed.clear()
            while finished:
                node = finished.pop()
                try:
                    reply = answers.replies[node] = pending.pop(node).result()
                except BaftError as error:
                    answers.errors[node] = error
                else:
                    is_enough |= until_any is not None and until_any(reply)
    finally:
        for task in pending.values():
            task.cancel()
    return Answers(
        {node: answers.replies[node] for node in order if node in answers.replies},
        {node: answers.errors[node] for node in order if node in answers.errors},
        has_match=is_enough,
    )


async def find_delegates(context: DaemonContext, job: str) -> list[str]:
    """Return the delegates to try in turn, ending with this node."""
    candidates = await _candidates(context, job, seed=job)
    others = takewhile(lambda node: node != context.node, candidates)
    return [*others, context.node]


async def sample_peers(context: DaemonContext, job: str, count: int) -> list[str]:
    """Return a few other running nodes, preferably the job's.

    Apart from the leader, each node has a sample of its own, because all of them may ask at the same time.
    """
    candidates = await _candidates(context, job, seed=context.node)
    return [node for node in candidates if node != context.node][:count]


async def delegate_spacing(context: DaemonContext) -> float:
    """Return the seconds between a delegate's rounds in this cluster."""
    return round_spacing(len(await _recent_nodes(context)))


async def _recent_nodes(context: DaemonContext) -> NodeView:
    return await context.coordinator.nodes(max_age=context.settings.node_lease / 2)


async def _candidates(context: DaemonContext, job: str, *, seed: str) -> list[str]:
    view = await _recent_nodes(context)
    roster = context.roster(job)
    members = frozenset(roster.members if roster is not None else ())
    return view.derive(rank_candidates, seed, context.leaders.get(job, ""), members)


async def ask_delegates(
    context: DaemonContext,
    delegates: Sequence[str],
    request: NodeRequest,
    reply_type: type[T],
    timeout: float,
    *,
    hedge_after: float | None = None,
    follow: Kinds = (),
    skip_on: type[BaftError] = Unreachable,
) -> T:
    """Return the first reply of the delegates, which are asked in turn.

    Args:
        hedge_after: Seconds after which a second delegate is asked too, so that a lost one delays nothing for long.
        skip_on: The errors after which the next delegate is asked. Others are raised, as is that of the last delegate.
    """
    untried = list(delegates)
    pending: list[asyncio.Task[T]] = []
    try:
        while True:
            if untried:
                asking = ask_node(context, untried.pop(0), request, reply_type, timeout, follow=follow)
                pending.append(start_optional_task(asking))
            may_hedge = bool(untried) and len(pending) == 1
            await asyncio.wait(pending, timeout=hedge_after if may_hedge else None, return_when="FIRST_COMPLETED")
            for task in [task for task in pending if task.done()]:
                pending.remove(task)
                is_last = not untried and not pending
                if is_last or not isinstance(task.exception(), skip_on):
                    return task.result()
    finally:
        for task in pending:
            task.cancel()


async def ask_any_delegate(context: DaemonContext, request: DelegatedRequest, reply_type: type[T]) -> T:
    """Have a delegate put a short question to all nodes. It is safe to repeat, so any error leads to the next one."""
    delegates = await find_delegates(context, request.job)
    hedge_after = HEDGE_DELAY + await delegate_spacing(context)
    return await ask_delegates(
        context, delegates, request, reply_type, DELEGATE_TIMEOUT, hedge_after=hedge_after, skip_on=BaftError
    )


async def idle_seconds(
    context: DaemonContext, job: str, kinds: Kinds, enough: float, nodes: Collection[str] | None = None
) -> float:
    """Return the seconds since work of `kinds` last moved a job's data on `nodes`, by default on any live node.

    The first value below `enough` is returned. Nodes that do not answer count as idle, so the result can be infinite.
    """
    if nodes is not None:
        return _least_idle(await _collect_idle(context, nodes, job, kinds, enough), kinds)
    if (own := _least_idle(context.workers.progress.idle(job), kinds)) < enough:
        return own
    # Nodes ask with slightly different limits. A round number lets them share a round.
    rounded = 2.0 ** floor(log2(enough)) if 0 < enough < inf else max(enough, 0.0)
    query = IdleQuery(node=context.node, job=job, kinds=list(kinds), enough=rounded)
    try:
        reply = await ask_any_delegate(context, query, IdleTimes)
    except Unreachable:
        return own
    return min(own, _least_idle(reply.seconds, kinds))


async def answer_idle_query(context: DaemonContext, query: IdleQuery) -> IdleTimes:
    """Combine this node's idle times with those of all others."""
    idle = context.workers.progress.idle(query.job)
    if _least_idle(idle, query.kinds) >= query.enough:
        remote = await _collect_idle(context, await live_peers(context), query.job, query.kinds, query.enough)
        idle = _merge_idle([idle, remote])
    return IdleTimes(idle)


async def _collect_idle(
    context: DaemonContext, nodes: Iterable[str], job: str, kinds: Collection[str], enough: float
) -> dict[str, float]:
    def is_enough(reply: IdleTimes) -> bool:
        return _least_idle(reply.seconds, kinds) < enough

    request = IdleProbe(node=context.node, job=job)
    answers = await ask_nodes(context, nodes, request, IdleTimes, until_any=is_enough)
    return _merge_idle(reply.seconds for reply in answers.replies.values())


def _merge_idle(reports: Iterable[Mapping[str, float]]) -> dict[str, float]:
    least: dict[str, float] = {}
    for idle in reports:
        for kind, seconds in idle.items():
            least[kind] = min(seconds, least.get(kind, inf))
    return least


def _least_idle(idle: Mapping[str, float], kinds: Iterable[str]) -> float:
    return min((idle.get(kind, inf) for kind in kinds), default=inf)


async def until_stalled(
    context: DaemonContext, job: str, timeout: float, kinds: Kinds, nodes: Collection[str] | None = None
) -> None:
    """Sleep for `timeout` seconds, and then until `idle_seconds` is that long. A short operation costs no message."""
    idle = 0.0
    while idle < timeout:
        await asyncio.sleep(max(timeout - idle, FIRST_CHECK_DELAY))
        idle = await idle_seconds(context, job, kinds, timeout / 2, nodes)


async def memory_shards(
    context: DaemonContext, nodes: Iterable[str], job: str, timeout: float = REQUEST_TIMEOUT
) -> tuple[list[StoredShard], Answers[InventoryReply]]:
    """Return a job's shards, replicas and parity in the memory of `nodes`, without waiting for salvaging."""
    answers = await ask_nodes(context, nodes, _memory_request(context, job), InventoryReply, timeout, follow=DIGESTS)
    shards: list[StoredShard] = []
    for node, reply in list(answers.replies.items()):
        try:
            shards += list(_decode_shards(reply))  # all of a reply's shards, or none
        except BaftError as error:
            answers.errors[node] = error
            del answers.replies[node]
    return shards, answers


async def has_memory_shards(context: DaemonContext, nodes: Iterable[str], job: str) -> bool:
    """Return whether `memory_shards` would find any, as soon as one node has them. Raises for a malformed reply."""

    def has_shards(reply: InventoryReply) -> bool:
        return next(_decode_shards(reply), None) is not None

    request = _memory_request(context, job)
    answers = await ask_nodes(context, nodes, request, InventoryReply, follow=DIGESTS, until_any=has_shards)
    return answers.has_match


def _memory_request(context: DaemonContext, job: str) -> InventoryRequest:
    return InventoryRequest(node=context.node, job=job, rescue=True, epochs=False)


def _decode_shards(reply: InventoryReply) -> Iterator[StoredShard]:
    for record in reply.inventories:
        yield from read_inventory(record).shards


async def expedite_writes(context: DaemonContext, nodes: Iterable[str], job: str) -> Answers[WritesExpedited]:
    """Have `nodes` finish a job's snapshots and stop throttling its durable writes."""
    return await ask_nodes(context, nodes, ExpediteWrites(node=context.node, job=job), WritesExpedited)


async def expedite_all_writes(context: DaemonContext, job: str) -> bool:
    """Have `expedite_writes` called for all live nodes. Return True if a trainer has died, finished or left."""
    reply = await ask_any_delegate(context, SpreadEnd(node=context.node, job=job), WritesExpedited)
    return reply.has_lost_trainer


async def spread_end(context: DaemonContext, request: SpreadEnd) -> WritesExpedited:
    """Call `expedite_writes` for this node and all other live ones, and combine the replies."""
    answers = await expedite_writes(context, [context.node, *await live_peers(context)], request.job)
    return WritesExpedited(has_lost_trainer=any(reply.has_lost_trainer for reply in answers.replies.values()))


async def count_shards(
    context: DaemonContext, job: str, checkpoints: Iterable[CheckpointId], *, sure: bool = False
) -> ShardCount:
    """Wait until all live nodes have digested their sealed slots, and count their shards of `checkpoints`."""
    wanted = sorted((checkpoint.epoch, checkpoint.step) for checkpoint in checkpoints)
    query = ShardCountQuery(node=context.node, job=job, checkpoints=wanted, sure=sure)
    delegates = await find_delegates(context, job)
    # The delegate waits for as long as any node digests, and the channel's heartbeats reveal its loss.
    return await ask_delegates(context, delegates, query, ShardCount, LONG_DELEGATE_TIMEOUT)


async def answer_shard_count(context: DaemonContext, query: ShardCountQuery) -> ShardCount:
    """Count the shards on this node and all others."""
    nodes = [context.node, *await live_peers(context, sure=query.sure)]
    held, answers = await memory_shards(context, nodes, query.job)
    wanted = {CheckpointId(*checkpoint) for checkpoint in query.checkpoints}
    in_slots = (stored.shard for stored in held if stored.source.tier == "memory")
    ranks = {shard.rank for shard in in_slots if shard.checkpoint in wanted}
    return ShardCount(ranks=len(ranks), all_answered=not answers.errors)


async def gather_all(calls: Iterable[Awaitable[object]]) -> None:
    """Run calls concurrently. Raise the first error only after all have ended, so that cleanup cannot overtake one."""
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


async def gather_from_live_nodes(
    context: DaemonContext,
    requests: Mapping[str, Coroutine[None, None, T]],
    can_stop: Callable[[Mapping[str, T | BaseException], Collection[NodeLease]], Awaitable[bool]] | None = None,
) -> dict[str, T | BaseException]:
    """Return each node's reply or exception. Stop waiting for a node when its lease expires.

    `can_stop` is polled with the results so far and the leases of the pending nodes, and may end the wait.
    """
    tasks = {node: asyncio.ensure_future(request) for node, request in requests.items()}
    lost: dict[str, BaseException] = {}
    delay = LIVENESS_CHECK_INTERVAL if can_stop is None else FIRST_CHECK_DELAY
    try:
        while (await asyncio.wait(tasks.values(), timeout=delay))[1]:
            delay = min(2 * delay, LIVENESS_CHECK_INTERVAL)
            try:
                leases = {lease.info.name: lease for lease in await context.coordinator.nodes(sure=True)}
            except Unreachable:  # rely on the control channel to detect lost nodes
                continue
            pending = {node for node, task in tasks.items() if not task.done() and node not in lost}
            remote = {node: leases[node] for node in pending - {context.node} if node in leases}
            for node, lease in remote.items():
                if not lease.alive:
                    message = f"node {node} is lost: its daemon has not responded for {lease.silent:.0f} s."
                    lost[node] = Unreachable(message)
                    tasks[node].cancel()
            if can_stop is not None and pending and pending == remote.keys():
                done = {node: task for node, task in tasks.items() if task.done() and node not in lost}
                results = {node: task.exception() or task.result() for node, task in done.items()}
                if await can_stop({**results, **lost}, remote.values()):
                    for node in pending:
                        lost.setdefault(node, Unreachable(f"node {node} is not responding and was not needed."))
                    break
    finally:
        for task in tasks.values():
            task.cancel()
        results = dict(zip(tasks, await asyncio.gather(*tasks.values(), return_exceptions=True), strict=True))
    return {**results, **lost}
