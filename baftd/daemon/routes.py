"""The table from each type of message to its handler. `baftd.daemon.dispatch` follows it.

To add a message, define it in `baftd.wire.messages`, add it to the union of its senders there, and give it a row here.
`Ping` has no row, because the server answers it between two messages.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Literal, TypeVar

from baftd.daemon.dispatch import ClientRoute, InShutdown, NodeRoute, Result, resolve
from baftd.daemon.gc import GarbageCollector
from baftd.daemon.handlers.durable_check import check_durable
from baftd.daemon.handlers.keepalive import answer_idle_request
from baftd.daemon.handlers.operator import OperatorHandler
from baftd.daemon.handlers.peer import PeerHandler
from baftd.daemon.handlers.provision import reserve_buffers
from baftd.daemon.handlers.trainer import TrainerHandler
from baftd.daemon.host.checks import HostChecks
from baftd.daemon.interim.coordinator import ClusterCoordinator
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.management.local import LocalOperations
from baftd.daemon.management.manager import CheckpointManager
from baftd.daemon.recovery.manual_restore import ManualRestoreHandler
from baftd.daemon.recovery.rank_failures import RankFailureNotifier
from baftd.daemon.runs.roster import RosterHandler
from baftd.daemon.runs.supervisor import SupervisorHandler
from baftd.daemon.runtime.clients import Client
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import answer_idle_query, answer_shard_count, spread_end
from baftd.daemon.runtime.gatherer import Gatherer
from baftd.daemon.runtime.stores import delete_in_stores, tag_in_stores
from baftd.daemon.status.queries import QueryHandler
from baftd.wire import messages as m
from baftd.wire.messages import Message, Reply
from baftd.wire.messages.chunk_lease import LeaseChunks
from baftd.wire.messages.durable_check import CheckDurable
from baftd.wire.messages.idle import IdleRequest
from baftd.wire.messages.incidents import IncidentSync
from baftd.wire.messages.nodes import (
    NodeReply,
    delegates,
    durable,
    interim,
    inventory,
    management,
    rendezvous,
    replication,
    restore,
    runs,
    snapshots,
    status,
    transfer,
)
from baftd.wire.messages.nodes.base import NodeMessage
from baftd.wire.messages.operating import RunsRequest
from baftd.wire.messages.operator import RestoreQuery
from baftd.wire.messages.roster import RosterRequest, RosterSync
from baftd.wire.messages.shard_list import ListShards
from baftd.wire.messages.stop import StopNotice
from baftd.wire.messages.supervision import AttemptEnded, FailuresRequest, HeadRequest, RestartNotice, TerminationAhead
from baftd.wire.server import Peer

M = TypeVar("M", bound=Message)
N = TypeVar("N", bound=NodeMessage)


@dataclass(frozen=True, kw_only=True)
class Handlers:
    """The components that handle messages. `hello`, `prefetch` and `stop` are the service's own."""

    context: DaemonContext
    trainers: TrainerHandler
    supervisors: SupervisorHandler
    rosters: RosterHandler
    operators: OperatorHandler
    queries: QueryHandler
    restores: ManualRestoreHandler
    manager: CheckpointManager
    local: LocalOperations
    garbage_collector: GarbageCollector
    peers: PeerHandler
    rank_failures: RankFailureNotifier
    gatherer: Gatherer
    host: HostChecks
    hello: Callable[[Peer, m.Hello], Awaitable[None]]
    prefetch: Callable[[m.PrefetchRequest], m.Ack]
    stop: Callable[[Peer, m.StopRequest], Awaitable[None]]


def client_routes(handlers: Handlers) -> list[ClientRoute]:
    """Return the routes of the messages from trainers, `baftd run` and commands."""
    trainers = handlers.trainers
    supervisors = handlers.supervisors
    queries = handlers.queries
    manager = handlers.manager

    def trainer(
        kind: type[M],
        handler: Callable[[LocalJob, Client, M], Result[Reply | None]],
        in_shutdown: InShutdown = "defer",
        *,
        is_ordered: bool = False,
        is_long: bool = False,
    ) -> ClientRoute:
        async def handle(peer: Peer, message: M) -> Reply | None:
            sender = await trainers.find_sender(peer)
            return None if sender is None else await resolve(handler(*sender, message))

        return ClientRoute(kind, handle, in_shutdown, is_ordered, "trainer" if is_long else None)

    return [
        # Trainers
        _with_peer(m.Hello, handlers.hello, "refuse"),
        trainer(m.Resume, trainers.resume, is_ordered=True),
        trainer(ListShards, trainers.shards.list_shards, is_long=True),
        trainer(LeaseChunks, trainers.shards.lease_chunks, is_long=True),
        trainer(m.Restored, trainers.rendezvous.restored),
        trainer(m.Declare, trainers.declare, is_long=True),
        trainer(m.ReserveBuffers, reserve_buffers),
        trainer(CheckDurable, check_durable),
        trainer(StopNotice, handlers.rank_failures.on_stop_notice),
        trainer(m.Begin, trainers.begin, "drop", is_ordered=True),
        trainer(m.Seal, trainers.snapshots.seal, "drop", is_ordered=True),
        trainer(m.Skip, trainers.snapshots.skip, "drop", is_ordered=True),
        trainer(m.Timings, trainers.snapshots.timings, "drop", is_ordered=True),
        trainer(IdleRequest, answer_idle_request),
        trainer(m.Save, trainers.snapshots.save, is_long=True),
        trainer(m.SaveSignalNotice, trainers.on_save_signal, "drop"),
        trainer(m.Finish, trainers.finish, is_long=True),
        trainer(m.TerminationNotice, trainers.on_termination_notice, "drop", is_ordered=True),
        trainer(m.TerminationRequest, trainers.terminations.on_ending),
        trainer(m.Leave, trainers.leave, is_ordered=True),
        # `baftd run`
        _request(HeadRequest, supervisors.head, "answer"),
        _request(FailuresRequest, supervisors.failures, "answer"),
        _request(IncidentSync, supervisors.sync, "answer"),
        _request(m.HangReport, supervisors.on_hang, "answer"),
        _request(TerminationAhead, supervisors.on_termination_ahead, "answer"),
        _request(AttemptEnded, supervisors.on_attempt_ended, "answer"),
        _request(RestartNotice, supervisors.on_restart_notice, "answer"),
        _request(RosterSync, handlers.rosters.sync, "answer"),
        _request(m.PrefetchRequest, handlers.prefetch, "refuse"),
        # Commands that only read
        _request(m.StatusRequest, queries.reporter.status, "answer"),
        _request(m.ListRequest, queries.list_checkpoints, "answer", reports_to="command"),
        _request(m.LayoutRequest, queries.layout, "answer"),
        _request(m.BubblesRequest, queries.bubbles, "answer"),
        _request(m.TraceRequest, queries.trace, "answer"),
        _with_peer(m.VerifyRequest, queries.verifier.verify, "answer", reports_to="command"),
        _request(RestoreQuery, handlers.restores.query, "answer"),
        # Commands that change something. Trainers also pin.
        _with_peer(m.RestoreRequest, handlers.restores.restore, "refuse"),
        _with_peer(m.SaveRequest, partial(manager.run, manager.save), "refuse"),
        _with_peer(m.PinRequest, partial(manager.run, manager.pin), "refuse", reports_to="trainer"),
        _with_peer(m.UnpinRequest, partial(manager.run, manager.unpin), "refuse"),
        _with_peer(m.ForkRequest, partial(manager.run, manager.fork), "refuse"),
        _with_peer(m.PartialForkRequest, partial(manager.run, manager.fork_partial), "refuse"),
        _with_peer(m.RemoveRequest, partial(manager.run, manager.remove), "refuse"),
        _request(m.GcRequest, handlers.garbage_collector.gc, "refuse", reports_to="command"),
        _request(RosterRequest, handlers.rosters.apply, "answer"),
        _request(RunsRequest, handlers.operators.ask_runs, "answer"),
        _with_peer(m.StopRequest, handlers.stop, "answer"),
    ]


def node_routes(handlers: Handlers) -> list[NodeRoute]:
    """Return the routes of the requests from daemons."""
    context = handlers.context
    peers = handlers.peers
    local = handlers.local
    manager = handlers.manager
    delegate = peers.delegate

    def shared(kind: type[N], run_round: Callable[[N], Awaitable[NodeReply]]) -> NodeRoute:
        return _node(kind, partial(delegate.share_round, run_round))

    routes = [
        # Rendezvous
        _node(rendezvous.RendezvousRequest, peers.on_rendezvous),
        _node(rendezvous.ReachProbe, handlers.trainers.rendezvous.on_probe, needs_jobs=False),
        _node(rendezvous.RankDied, peers.on_rank_died),
        # What a node has
        _node(inventory.InventoryRequest, peers.inventory),
        _node(inventory.SlotNeedsRequest, peers.slot_needs),
        _node(inventory.DigestRequest, peers.digests),
        # Restores
        _node(restore.LoadShardsRequest, peers.load_shards),
        _node(restore.ShardSourcesRequest, handlers.trainers.shards.list_sources),
        _node(restore.OperationRequest, peers.update_operation),
        _node(restore.ShardWorkRequest, peers.work_on_shards),
        # Transfers and replication
        _node(transfer.FetchRequest, peers.offer_shard),
        _node(replication.ReplicaProbeRequest, peers.probe_for_replicas),
        _node(replication.ParticipationRequest, peers.participation),
        _node(replication.ReplicateRequest, peers.replicate),
        _node(replication.EncodeParityRequest, peers.encode_parity),
        _node(transfer.RebuildRequest, peers.rebuild),
        # Saving
        _node(snapshots.RankStatesRequest, manager.requester.rank_states),
        _node(snapshots.NodeSnapshotRequest, manager.requester.handle),
        _node(durable.ExpediteWrites, peers.expedite_writes),
        _node(durable.IdleProbe, peers.idle_times),
        _node(durable.ShardSizeRequest, peers.shard_size),
        _node(durable.ReportParent, peers.report_parent),
        _node(durable.PersistNewest, local.persist_newest),
        _node(durable.PersistCheckpoint, local.persist_checkpoint),
        _node(durable.PersistAfterLoss, manager.persist_after_loss),
        _node(durable.FinalizeRequest, peers.finalize),
        # Pins, forks and removal
        _node(management.CatalogRequest, local.catalog),
        _node(management.ForwardedPin, manager.on_forwarded_pin),
        _node(management.UpdateTags, local.update_tags),
        _node(management.CopyShard, local.copy_shard),
        _node(management.CommitFork, local.commit_fork),
        _node(management.DropMemory, peers.drop_memory),
        _node(management.DeleteDurable, local.delete_durable),
        # Status
        _node(status.CapacityRequest, peers.capacity),
        _node(status.NodeStatusRequest, lambda _: handlers.queries.reporter.node_report()),
        _node(status.LeaseExpired, lambda request: handlers.host.redis.on_lease_expired(request.node)),
        # `baftd run`, and commands on other hosts
        _node(runs.RunProbe, handlers.rosters.on_probe, needs_jobs=False),
        _node(runs.EvidenceRequest, peers.evidence, needs_jobs=False),
        _node(runs.GatherRequest, handlers.gatherer.answer),
        _node(runs.NodeRunRequest, handlers.operators.on_run_request),
        _node(runs.Relay, handlers.operators.on_relay),
        # As a job's delegate
        _node(delegates.PlacementRequest, delegate.placements.place),
        _node(delegates.SpreadDeath, handlers.rank_failures.notices.spread),
        _node(delegates.TwinQuery, delegate.find_twins),
        shared(delegates.SpreadSnapshot, manager.requester.spread),
        shared(delegates.SpreadEnd, partial(spread_end, context)),
        shared(delegates.IdleQuery, partial(answer_idle_query, context)),
        shared(delegates.ShardCountQuery, partial(answer_shard_count, context)),
        shared(delegates.DelegatedSave, manager.saver.save_here),
        shared(delegates.DelegatedKeep, partial(tag_in_stores, context)),
        shared(delegates.DelegatedShed, partial(delete_in_stores, context)),
        shared(delegates.DelegatedFlush, delegate.flush),
        shared(delegates.DelegatedParentWrite, delegate.write_parent),
    ]
    if isinstance(context.coordinator, ClusterCoordinator):
        member = context.coordinator.interim
        routes += [
            _node(interim.InterimProbe, member.on_probe),
            _node(interim.InterimInvitation, member.on_invitation),
            _node(interim.InterimCall, member.on_call),
        ]
    return routes


# These constructors let the type checker match each handler with its type of message.


def _with_peer(
    kind: type[M],
    handler: Callable[[Peer, M], Result[Reply | None]],
    in_shutdown: InShutdown,
    reports_to: Literal["command", "trainer"] | None = None,
) -> ClientRoute:
    return ClientRoute(kind, handler, in_shutdown, reports_to=reports_to)


def _request(
    kind: type[M],
    handler: Callable[[M], Result[Reply]],
    in_shutdown: InShutdown,
    reports_to: Literal["command"] | None = None,
) -> ClientRoute:
    return _with_peer(kind, lambda _, message: handler(message), in_shutdown, reports_to)


def _node(kind: type[N], handler: Callable[[N], Result[NodeReply]], *, needs_jobs: bool = True) -> NodeRoute:
    return NodeRoute(kind, handler, needs_jobs)
