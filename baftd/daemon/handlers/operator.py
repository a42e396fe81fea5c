"""Answer commands from hosts without a daemon, and pass `baftd cancel` and `restart` to runs without a roster."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, NamedTuple, cast

from baftd.checkpoint.model.ids import check_job_name
from baftd.daemon.recovery.manual_restore import ManualRestoreHandler
from baftd.daemon.runs.local_runs import LocalRuns
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import ask_nodes, live_peers
from baftd.daemon.status.queries import QueryHandler
from baftd.errors import ProtocolError, TryAgain, Unreachable
from baftd.supervision.accounting import carry_over
from baftd.supervision.model.account import Account, Entry
from baftd.supervision.model.incident import Progress
from baftd.wire import codec
from baftd.wire.messages import ListRequest, Message, Ping, Pong, RestoreRequest, StatusRequest
from baftd.wire.messages.nodes.runs import NodeRunRequest, Relay, RelayReply
from baftd.wire.messages.operating import RunsReply, RunsRequest
from baftd.wire.messages.operator import RestoreQuery

if TYPE_CHECKING:
    from baftd.coordination.redis_coordinator import RedisCoordinator


class _AccountVersion(NamedTuple):
    """An account is stored again when any of this has changed."""

    started_at: float
    entries: list[Entry]
    has_resumed: bool
    has_trained: bool


class OperatorHandler:
    """Handles `Relay`, `RunsRequest` and `NodeRunRequest`."""

    def __init__(
        self, context: DaemonContext, queries: QueryHandler, restores: ManualRestoreHandler, runs: LocalRuns
    ) -> None:
        self._context, self._queries, self._restores = context, queries, restores
        self._runs = runs
        self._stored: dict[str, _AccountVersion] = {}
        self._storing = asyncio.Lock()

    async def on_relay(self, relay: Relay) -> RelayReply:
        """Answer a command on another host. Requests that concern only this node or its trainers are refused."""
        reply: Message
        match message := codec.decode_request([relay.data]):
            case Ping():
                reply = Pong()
            case StatusRequest():
                reply = await self._queries.reporter.status(message)
            case ListRequest():
                reply = await self._queries.list_checkpoints(message)
            case RunsRequest():
                reply = await self.ask_runs(message)
            case RestoreRequest() if self._context.is_shutting_down:
                raise TryAgain(f"the daemon of node {self._context.node} is shutting down.", hint="Try again.")
            case RestoreRequest():
                reply = await self._restores.select(message, f"request {relay.nonce:x} from {relay.node}")
            case RestoreQuery():
                reply = await self._restores.query(message)
            case _:
                raise ProtocolError(f"{type(message).__name__} is not accepted from another host.", field="data")
        return RelayReply(codec.encode(reply))

    def on_run_request(self, message: NodeRunRequest) -> RunsReply:
        """Pass a request to this node's `baftd run`, and describe that run."""
        context, board, job = self._context, self._context.incidents, check_job_name(message.job)
        if message.request is not None:
            board.submit(job, message.request)
        run = self._runs.describe(job)
        has_ranks = run.trainers.epoch > 0
        return RunsReply({context.node: run} if run.is_running or run.account or has_ranks else {})

    async def ask_runs(self, message: RunsRequest) -> RunsReply:
        """Pass a command's request to the job's `baftd run` on all nodes, and describe those runs."""
        context = self._context
        request = NodeRunRequest(message.job, message.request, node=context.node)
        peers = [node for node in message.nodes or await live_peers(context) if node != context.node]
        reply = self.on_run_request(request)
        answers = await ask_nodes(context, peers, request, RunsReply)
        reply.runs |= {node: run for one in answers.replies.values() for node, run in one.runs.items()}
        reply.errors = {node: error.message[:4000] for node, error in answers.errors.items()}
        return reply

    def keep_account(self, job: str, account: Account) -> Account:
        """Return the account of a run without a roster, with the incidents of the job's earlier runs.

        It is also copied to Redis in the background, so that it outlasts the nodes.
        """
        context = self._context
        record = context.activity.records.get(job)
        resumes = [resume for resume in record.resumes if resume.at >= account.started_at] if record else []
        resumed = Progress(job=job, resumed=resumes[0].step, step=resumes[0].step) if resumes else None
        has_trained = account.first_steps is not None
        version = _AccountVersion(account.started_at, account.entries, resumed is not None, has_trained)
        if context.coordinator.is_multi_node and self._stored.get(job) != version:
            self._stored[job] = version
            context.tasks.start(self._store(job, account, resumed), f"account of {job}")
        previous = context.incidents.account(job) or (record.account if record else None)
        return carry_over(previous, account, resumed)

    async def _store(self, job: str, account: Account, resumed: Progress | None) -> None:
        rosters = cast("RedisCoordinator", self._context.coordinator).rosters
        try:
            async with self._storing:
                await rosters.write_account(job, carry_over(await rosters.read_account(job), account, resumed))
        except Unreachable:  # The outage is reported elsewhere, and the run's next message tries again.
            self._stored.pop(job, None)
