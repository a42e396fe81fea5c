"""The table of trainers on this node: which connection belongs to which rank, and which trainers are alive.

A trainer is identified by (job, attempt ID, rank). It may reconnect; the newest connection wins. Its exit is detected
through a pidfd in the event loop. If its PID is not visible (another PID namespace), a timer polls the record lock that
it holds or, until that is seen, its connection.
"""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from baftd.checkpoint.model.cadence import SnapshotCadence
from baftd.checkpoint.model.framework_limit import FrameworkLimit
from baftd.checkpoint.model.ids import FencingToken, WriterId
from baftd.checkpoint.model.launch import Launch
from baftd.checkpoint.model.rollback import Choice
from baftd.errors import RankError
from baftd.memory.processes import Liveness, watch
from baftd.wire.duplicates import DuplicateFilter
from baftd.wire.messages.keepalive import Stall
from baftd.wire.server import Peer

__all__ = ["DISCONNECT_TIMEOUT", "POLL_INTERVAL", "Client", "ClientState", "ClientTable"]

POLL_INTERVAL = 0.1
"""Seconds between liveness checks of processes that have no pidfd."""

DISCONNECT_TIMEOUT = 4.0
"""Seconds without a connection after which a trainer that never took its lock is considered dead. A live trainer
reconnects within 2.5 s.
"""


class ClientState(enum.Enum):
    """Where a trainer is in its session. `baftd status` shows the values."""

    JOINING = "joining"
    RESTORING = "restoring"
    TRAINING = "training"
    FINISHED = "finished"
    LEFT = "left"
    DEAD = "dead"


@dataclass
class ResumeState:
    """A trainer's progress from its `Resume` request to the start of training."""

    requested_at: float = 0.0
    options: tuple[bool, bool, bool] = (False, False, False)
    """The request's fresh, takeover and reshard."""
    launch: Launch = field(default_factory=Launch)
    resume_id: int | None = None
    """The ID of its `Resume` request, until that is answered."""
    restored_id: int | None = None
    """The same for its `Restored` request."""
    has_plan: bool = False
    """Whether the trainer was told which checkpoint to load."""
    is_reading: bool = False
    """Whether it may still read that checkpoint."""
    initial_step: int | None = None
    """See `RankPresence.initial_step`."""
    own_step: int = 0
    choice: Choice | None = None
    """See `Restored`, as for `own_step`."""
    loaded: bool = False
    failed: bool = False
    progress_sent_at: float = float("-inf")


@dataclass(eq=False)
class Client:
    """One trainer process."""

    job: str
    attempt_id: str
    rank: int
    world: int
    pid: int
    """PID in the daemon's namespace or, if the process is not visible from there, in its own."""
    pid_start: int
    """The start time or, if the process is not visible, its `process_key`."""
    peer: Peer
    strict: bool = False
    token: FencingToken | None = None
    state: ClientState = ClientState.JOINING
    resume: ResumeState = field(default_factory=ResumeState)
    duplicates: DuplicateFilter = field(default_factory=DuplicateFilter, repr=False)
    step: int = 0
    mutation_check_passed: bool = False
    """Whether the last snapshot that the trainer attempted was sealed, which means that it passed the mutation
    check.
    """
    pid_visible: bool = True
    """Whether the daemon can see the PID. If not, liveness comes from the trainer's lock or heartbeats."""
    lock_path: str = ""
    former_writer: WriterId | None = None
    """The identity under which the previous daemon granted this process a slot."""
    version: str = ""
    """The trainer's baftd release."""
    process: Liveness | None = field(default=None, repr=False)
    max_stride: int = 1
    """The most steps by which one of the trainer's step boundaries has advanced."""
    unconfirmed_step: int = -1
    """The last reported step if it was implausibly far ahead, else -1. Steps in timings are tracked separately."""
    sent_implausible_step: bool = False
    """Whether the trainer ever reported an implausible step."""
    terminating: bool = False
    """Whether the trainer received a termination notice and its state is not safe yet."""
    exit_wait: float = 0.0
    """Seconds for which it waits after that notice."""
    framework_limit: FrameworkLimit | None = None
    is_ended_by_run: bool = False
    """Whether it was still alive when `baftd run` began to terminate its attempt."""
    stale_schedule: tuple[SnapshotCadence, float] | None = None
    """If the trainer follows an outdated snapshot schedule: the current one, and when this was noticed or the trainer
    was last notified. None if it is up to date.
    """
    stall: Stall | None = None
    """From its latest heartbeat."""
    waiting: bool = False
    """From its latest heartbeat."""
    accepted: tuple[str, ...] = ()
    unrepaired: tuple[str, ...] = ()
    """Its findings, from its latest heartbeat."""

    @property
    def key(self) -> tuple[str, str, int]:
        """Return (job, attempt ID, rank)."""
        return (self.job, self.attempt_id, self.rank)

    @property
    def writer(self) -> WriterId:
        """Return the state machine's identity for this trainer."""
        return self.former_writer or WriterId(self.pid, self.pid_start)

    @property
    def alive(self) -> bool:
        """Return True if the process was alive at the last check."""
        return self.process is not None

    @property
    def has_ended(self) -> bool:
        """Return True if the trainer has finished or left. Its process may still be running."""
        return self.state in (ClientState.FINISHED, ClientState.LEFT)

    @property
    def is_present(self) -> bool:
        """Return True if the process is alive and has not left the job."""
        return self.alive and self.state is not ClientState.LEFT

    @property
    def is_training(self) -> bool:
        """Return True if the process is alive and training."""
        return self.alive and self.state is ClientState.TRAINING

    def __str__(self) -> str:
        return f"rank {self.rank} (pid {self.pid or 'unknown'})"


class ClientTable:
    """All trainers that have sent `Hello`.

    `on_death` is called once for each trainer found dead. `is_connected` tests whether a connection is open.
    """

    def __init__(
        self,
        on_death: Callable[[Client], None],
        *,
        clock: Callable[[], float],
        is_connected: Callable[[Peer], bool],
    ) -> None:
        self._on_death = on_death
        self._clock = clock
        self._is_connected = is_connected
        self._by_key: dict[tuple[str, str, int], Client] = {}
        """The trainers in the order of their registration, which `_by_job` keeps only within a job."""
        self._by_job: dict[str, dict[tuple[str, str, int], Client]] = {}
        """Every job's timers look up its trainers, so a scan would cost the square of the number of jobs."""
        self._by_peer: dict[Peer, Client] = {}
        self._timer: asyncio.TimerHandle | None = None

    def __iter__(self) -> Iterator[Client]:
        return iter(list(self._by_key.values()))

    def of_peer(self, peer: Peer) -> Client | None:
        """Return the trainer that uses this connection."""
        return self._by_peer.get(peer)

    def of_job(self, job: str) -> list[Client]:
        """Return the trainers of a job, sorted by rank."""
        return sorted(self._by_job.get(job, {}).values(), key=lambda c: c.rank)

    def of_attempt(self, job: str, attempt_id: str) -> list[Client]:
        """Return the trainers of an attempt, sorted by rank."""
        return [client for client in self.of_job(job) if client.attempt_id == attempt_id]

    def find(self, job: str, incarnation: str, rank: int) -> Client | None:
        """Return the trainer of a rank in an attempt."""
        return self._by_key.get((job, incarnation, rank))

    def add(self, client: Client) -> Client:
        """Register a trainer and return it. For a reconnect, return the existing entry.

        Raises:
            RankError: Another live process has the same rank, or the process has already exited.
        """
        known = self._by_key.get(client.key)
        if known is not None and (known.pid, known.pid_start) == (client.pid, client.pid_start) and known.alive:
            self._by_peer.pop(known.peer, None)
            known.peer = client.peer
            self._by_peer[client.peer] = known
            if not known.pid_visible:  # it takes its lock again if the file was replaced
                self._unwatch(known)
                self._watch(known)
            return known
        if known is not None and known.alive and self.check_alive(known):
            raise RankError(
                f"job {client.job}: rank {client.rank} is claimed twice, by pid {known.pid} and by pid {client.pid}.",
                hint="Each process needs its own RANK; is the launcher's environment passed to all of them?",
            )
        if known is not None:
            self.mark_dead(known)
            self.remove(known)
        self._watch(client)
        self._by_key[client.key] = client
        self._by_job.setdefault(client.job, {})[client.key] = client
        self._by_peer[client.peer] = client
        return client

    def remove(self, client: Client) -> None:
        """Remove a trainer from the table."""
        if self._by_key.get(client.key) is client:
            del self._by_key[client.key]
            del self._by_job[client.job][client.key]
            if not self._by_job[client.job]:
                del self._by_job[client.job]
        if self._by_peer.get(client.peer) is client:
            del self._by_peer[client.peer]
        self._unwatch(client)

    def mark_dead(self, client: Client) -> None:
        """Record that a trainer has exited, and call `on_death` unless it had finished or left.

        The entry stays in the table for `baftd status` until another attempt replaces it.
        """
        if not client.alive:
            return
        self._unwatch(client)
        if not client.has_ended:
            client.state = ClientState.DEAD
            self._on_death(client)

    def close(self) -> None:
        """Stop watching all trainers."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for client in list(self._by_key.values()):
            self._unwatch(client)

    # ------------------------------------------------------------------ watching

    def _watch(self, client: Client) -> None:
        client.process = watch(
            client.pid if client.pid_visible else 0,
            client.pid_start,
            lock_path=client.lock_path or None,
            clock=self._clock,
            timeout=DISCONNECT_TIMEOUT,
        )
        if client.process is None:
            raise RankError(f"job {client.job}: {client} has already exited.")
        descriptor = client.process.fileno()
        if descriptor >= 0:
            asyncio.get_running_loop().add_reader(descriptor, self._on_pidfd_readable, client)
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(POLL_INTERVAL, self._poll)

    def _unwatch(self, client: Client) -> None:
        if client.process is None:
            return
        descriptor = client.process.fileno()
        if descriptor >= 0:
            asyncio.get_running_loop().remove_reader(descriptor)
        client.process.close()
        client.process = None

    def _on_pidfd_readable(self, client: Client) -> None:
        if not self.check_alive(client):
            self.mark_dead(client)

    def _poll(self) -> None:
        self._timer = None
        polled = [c for c in self._by_key.values() if c.process is not None and c.process.fileno() < 0]
        if polled:  # scheduled first, so that an error in `on_death` does not end the polling
            self._timer = asyncio.get_running_loop().call_later(POLL_INTERVAL, self._poll)
        for client in polled:
            if not self.check_alive(client):
                self.mark_dead(client)

    def check_alive(self, client: Client) -> bool:
        """Check now whether the process is alive."""
        if client.process is None:
            return False
        alive = client.process.alive()
        if not client.process.needs_heartbeats or not self._is_connected(client.peer):
            return alive
        client.process.beat()
        return client.process.alive()
