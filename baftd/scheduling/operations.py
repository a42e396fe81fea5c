"""Pipeline operations, schedules, durations, timelines and the schedule's dependency graph.

A schedule is the order in which each rank runs its operations. Simulating it with the operations' durations
(`simulate.py`) gives a timeline: the begin and end of every operation, and so every gap between them. Times are in
seconds. Any numeric type works, and integers give exact results.
"""

from __future__ import annotations

import enum
from array import array
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple

from baftd.errors import UsageError
from baftd.scheduling.events import OPERATIONS, EventKind

__all__ = [
    "KINDS",
    "Gap",
    "GapKind",
    "Links",
    "Operation",
    "Schedule",
    "Sends",
    "StageTimes",
    "Timed",
    "Timeline",
    "Times",
    "gap_kinds",
    "link",
]


class GapKind(str, enum.Enum):
    """The phase of a step in which a rank is idle."""

    FILL = "fill"
    """Before the rank's first operation."""
    STEADY = "steady"
    """After the first operation, up to the later of the last forward and the first backward."""
    COOLDOWN = "cooldown"
    """After the last forward and the first backward, before the last operation."""
    DRAIN = "drain"
    """After the last operation, waiting for the last sends and not for a collective."""
    COLLECTIVE = "collective"
    """After the last operation, waiting in the collective that ends the step."""
    DATA = "data"
    """Waiting for the next data batch. Measured only, never simulated."""

    def __str__(self) -> str:
        return self.value


class Operation(NamedTuple):
    """A forward, backward or other operation of one micro-batch (`micro`, -1 for REDUCE) on one stage."""

    kind: EventKind
    stage: int
    micro: int

    def __str__(self) -> str:
        name = self.kind.name.lower().replace("_", " ")
        return f"{name} of stage {self.stage}" + (f", micro-batch {self.micro}" if self.micro >= 0 else "")


class Sends(str, enum.Enum):
    """When a rank blocks on its sends.

    A send completes only after the receiver posts its receive (gloo buffers nothing and NCCL little), so waiting for a
    send means waiting for the receiver.
    """

    FREE = "free"
    """Never. Used by the idealized models and by torch's multi-stage schedules, which post receives early and wait for
    sends after all operations.
    """
    PHASES = "phases"
    """On all forward sends before the first backward, and on all backward sends at the end, as in torch's GPipe."""
    PAIRED = "paired"
    """Together with the next receive, or after the next operation in warm-up and cool-down, as in torch's 1F1B."""


@dataclass(frozen=True)
class Schedule:
    """The order of operations on each pipeline rank."""

    name: str
    ranks: int
    """Number of pipeline ranks (p)."""
    micro: int
    """Micro-batches per step (m)."""
    stages: int
    stage_rank: tuple[int, ...]
    """The rank of each stage. A stage that is replicated on several ranks (Chimera) has one number per rank."""
    order: tuple[tuple[Operation, ...], ...]
    """Operations of each rank."""
    sends: Sends = Sends.FREE
    routes: tuple[tuple[int, ...], ...] = ()
    """Stage chains, each from first to last stage. Every stage is in exactly one. Empty means the single chain 0, 1, 2,
    ...; Chimera has two.
    """

    @staticmethod
    def of_orders(
        name: str,
        orders: Sequence[Iterable[tuple[int, int, int]]],
        stage_rank: Sequence[int],
        sends: Sends = Sends.FREE,
    ) -> Schedule:
        """Build a schedule from each rank's (kind, stage, micro-batch) tuples, as returned by `events.unpack_order`.

        Raises:
            UsageError: A stage is unknown or belongs to another rank, or a kind is not an operation.
        """
        rank_orders = []
        for rank, operations in enumerate(orders):
            order = []
            for kind, stage, micro in operations:
                operation = Operation(EventKind(kind), stage, micro)
                if operation.kind not in OPERATIONS:
                    raise UsageError(
                        f"schedule {name}: rank {rank} lists {operation.kind.name}, which is not an operation."
                    )
                if not 0 <= stage < len(stage_rank) or stage_rank[stage] != rank:
                    raise UsageError(
                        f"schedule {name}: rank {rank} lists the {operation} but does not hold that stage."
                    )
                order.append(operation)
            rank_orders.append(tuple(order))
        micro = 1 + max((operation.micro for order in rank_orders for operation in order), default=-1)
        return Schedule(name, len(rank_orders), micro, len(stage_rank), tuple(stage_rank), tuple(rank_orders), sends)

    def own(self, rank: int) -> tuple[int, ...]:
        """Return the stages that a rank holds."""
        return tuple(stage for stage, holder in enumerate(self.stage_rank) if holder == rank)

    @cached_property
    def links(self) -> Links:
        """Return the cached dependency graph. Raise UsageError, with the rank and operation, on a deadlock."""
        return link(self)


@dataclass(frozen=True)
class StageTimes:
    """The duration of each kind of operation on one stage, in seconds."""

    forward: float = 0
    backward: float = 0
    """Full backward pass: input and weight gradients."""
    input_grad: float = 0
    weight_grad: float = 0
    reduce: float = 0

    def of(self, kind: EventKind) -> float:
        """Return the duration of one operation of `kind`. Raise KeyError if `kind` is not an operation."""
        return {
            EventKind.FORWARD: self.forward,
            EventKind.BACKWARD: self.backward,
            EventKind.INPUT_GRAD: self.input_grad,
            EventKind.WEIGHT_GRAD: self.weight_grad,
            EventKind.REDUCE: self.reduce,
        }[kind]


@dataclass(frozen=True)
class Times:
    """The durations that a simulation needs, in seconds."""

    stages: tuple[StageTimes, ...]
    send: float = 0
    """Transfer time, counted from when both sender and receiver are ready."""
    receive: float = 0
    """Delay from a message's arrival to the start of the receiver's operation."""
    tail: float = 0
    """The optimizer update: time from the last operation (or from the barrier, if any) to the next step."""
    barrier: bool = True
    """Whether all ranks synchronize at the end of a step, as in a gradient-norm or data-parallel reduction."""

    @staticmethod
    def uniform(stages: int, times: StageTimes, *, send: float = 0, tail: float = 0, barrier: bool = True) -> Times:
        """Return times in which all stages have the same durations."""
        return Times((times,) * stages, send=send, tail=tail, barrier=barrier)


class Timed(NamedTuple):
    """An operation with its begin and end, in seconds from the start of the step."""

    operation: Operation
    begin: float
    end: float


class Gap(NamedTuple):
    """A span in which a rank is idle, in seconds from the start of the step."""

    kind: GapKind
    begin: float
    end: float
    before: Operation | None
    """The operation that follows the gap, or None at the end of the step."""

    @property
    def seconds(self) -> float:
        """Return the duration."""
        return self.end - self.begin


@dataclass(frozen=True)
class Timeline:
    """One simulated step. On each rank, operations, gaps and the tail add up to `ends[rank] - begins[rank]`."""

    schedule: Schedule
    times: Times
    operations: tuple[tuple[Timed, ...], ...]
    """Each rank's operations, in order."""
    begins: tuple[float, ...]
    """Start of the step on each rank, which is the end of the previous step's tail. The earliest is 0."""
    ends: tuple[float, ...]
    """End of the step on each rank, including the tail."""

    @property
    def period(self) -> float:
        """Return the step time of the slowest rank. In steady state it is the same on all ranks."""
        return max((end - begin for begin, end in zip(self.begins, self.ends, strict=True)), default=0)

    def gaps(self, rank: int) -> tuple[Gap, ...]:
        """Return a rank's gaps in order, ignoring those within rounding error."""
        gaps = []
        cursor = self.begins[rank]
        epsilon = _ROUNDING * self.ends[rank]
        timed = self.operations[rank]
        for kind, (operation, begin, end) in zip(gap_kinds([item.operation for item in timed]), timed, strict=True):
            if begin - cursor > epsilon:
                gaps.append(Gap(kind, cursor, begin, operation))
            cursor = end
        finish = self.ends[rank] - self.times.tail
        if finish - cursor > epsilon:
            gaps.append(Gap(GapKind.COLLECTIVE if self.times.barrier else GapKind.DRAIN, cursor, finish, None))
        return tuple(gaps)

    def idle(self, rank: int) -> float:
        """Return a rank's idle seconds per step."""
        return sum(gap.seconds for gap in self.gaps(rank))

    def idle_by_kind(self, rank: int) -> dict[GapKind, float]:
        """Return a rank's idle seconds by gap kind, in step order. Kinds without a gap are omitted."""
        totals: dict[GapKind, float] = {}
        for gap in self.gaps(rank):
            totals[gap.kind] = totals.get(gap.kind, 0.0) + gap.seconds
        return totals


def gap_kinds(order: Sequence[Operation]) -> tuple[GapKind, ...]:
    """Classify the gap before each operation of a rank. Used for both simulated and measured steps."""
    last_forward = max(
        (index for index, operation in enumerate(order) if operation.kind is EventKind.FORWARD), default=-1
    )
    first_backward = next((index for index, operation in enumerate(order) if operation.kind in _BACKWARDS), len(order))
    steady = max(last_forward, first_backward)
    return tuple(
        GapKind.FILL if index == 0 else GapKind.STEADY if index <= steady else GapKind.COOLDOWN
        for index in range(len(order))
    )


_ROUNDING = 1e-12
"""Upper bound on floating-point error, as a fraction of the step time."""
_BACKWARDS = frozenset({EventKind.BACKWARD, EventKind.INPUT_GRAD})


# The dependency graph of a schedule, topologically sorted so that one pass simulates a step.
#
# A node is an operation or a wait for an earlier send. It starts when the previous node on its rank has ended and its
# message, if any, has arrived. A message is in transit once it has been sent and, if sends block (`Sends`), the
# receiver has posted its receive.
#
# `Sends` models how torch 2.13 waits (torch/distributed/pipelining/schedules.py):
#
# - GPipe posts a receive when it needs the input. It waits for sends after the last forward and the last backward.
# - 1F1B issues a send together with the next receive and waits for both. In warm-up and cool-down it sends immediately
#   and waits after the next operation. The last warm-up forward is sent with the first backward's receive.
# - Multi-stage schedules post receives long before they are needed, and wait for sends after everything else.

KINDS = (
    EventKind.FORWARD,
    EventKind.BACKWARD,
    EventKind.INPUT_GRAD,
    EventKind.WEIGHT_GRAD,
    EventKind.REDUCE,
)
"""Operation kinds in cost-table order. A node's `cost` is `stage * len(KINDS) + KINDS.index(kind)`."""
_KIND_INDEX = {kind: index for index, kind in enumerate(KINDS)}
_SENDS_BACKWARD = {EventKind.FORWARD: False, EventKind.BACKWARD: True, EventKind.INPUT_GRAD: True}
_NONE = -1


@dataclass(frozen=True)
class Links:
    """The topologically sorted dependency graph. Nodes 0 to ranks - 1 are the start of the step on each rank."""

    before: array[int]
    """The previous node on the same rank, or -1 for a start node."""
    sender: array[int]
    """The node after which the awaited message is sent, or -1 if there is no message."""
    asker: array[int]
    """The node after which the receive is posted, or -1 if the transfer does not wait for it."""
    cost: array[int]
    """Index into the cost table (see `KINDS`), or -1 for a wait for a send."""
    operations: tuple[array[int], ...]
    """The nodes of each rank's operations, in order."""
    last: tuple[int, ...]
    """The last node of each rank."""


class _Message(NamedTuple):
    """A stage's output, sent to the next stage (forward) or the previous one (backward)."""

    backward: bool
    stage: int
    micro: int


class _Run(NamedTuple):
    """Run an operation once its input message, if any, has arrived."""

    operation: Operation
    needs: _Message | None


class _Send(NamedTuple):
    message: _Message


class _PostRecv(NamedTuple):
    """Post a receive."""

    message: _Message


class _WaitSend(NamedTuple):
    """Wait until a sent message has arrived."""

    message: _Message


_Action = _Run | _Send | _PostRecv | _WaitSend


@dataclass
class _RankCursor:
    """A rank's position in its sequence of actions."""

    number: int
    actions: Iterator[_Action]
    node: int
    """The rank's latest node."""
    nodes: array[int] = field(default_factory=lambda: array("i"))
    done: set[Operation] = field(default_factory=set)
    blocked_on: _Run | _WaitSend | None = None
    """The action that the rank is blocked on."""


def link(schedule: Schedule) -> Links:
    """Build a schedule's dependency graph. Raise UsageError if the schedule is invalid or deadlocks."""
    return _Linker(schedule).link()


class _Linker:
    """Builds the graph by advancing each rank until it blocks, and repeating until all have finished."""

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._previous, self._next = _neighbors(schedule)
        self._sent: dict[_Message, int] = {}
        self._posted: dict[_Message, int] = {}
        self._waiting: dict[_Message, int] = {}
        ranks = schedule.ranks
        self._before = array("i", [_NONE] * ranks)
        self._sender = array("i", [_NONE] * ranks)
        self._asker = array("i", [_NONE] * ranks)
        self._cost = array("i", [_NONE] * ranks)

    def link(self) -> Links:
        ranks = [_RankCursor(rank, self._actions(rank), rank) for rank in range(self._schedule.ranks)]
        ready = list(reversed(ranks))
        while ready:
            rank = ready.pop()
            for message in self._advance(rank):
                woken = self._waiting.pop(message, None)
                if woken is not None:
                    ready.append(ranks[woken])
        if self._waiting:
            raise self._deadlock_error(ranks)
        return Links(
            self._before,
            self._sender,
            self._asker,
            self._cost,
            tuple(rank.nodes for rank in ranks),
            tuple(rank.node for rank in ranks),
        )

    def _advance(self, rank: _RankCursor) -> list[_Message]:
        """Advance a rank until it blocks or finishes. Return the messages that may unblock other ranks."""
        messages: list[_Message] = []
        free = self._schedule.sends is Sends.FREE
        while True:
            action = rank.blocked_on or next(rank.actions, None)
            rank.blocked_on = None
            if action is None:
                return messages
            if isinstance(action, _Send):
                self._sent[action.message] = rank.node
                messages.append(action.message)
                continue
            if isinstance(action, _PostRecv):
                self._posted[action.message] = rank.node
                messages.append(action.message)
                continue
            needs, ready = (action.needs, self._sent) if isinstance(action, _Run) else (action.message, self._posted)
            if needs is not None and needs not in ready:
                rank.blocked_on = action
                self._waiting[needs] = rank.number
                return messages
            self._before.append(rank.node)
            self._sender.append(_NONE if needs is None else self._sent[needs])
            self._asker.append(_NONE if needs is None or free else self._posted[needs])
            rank.node = len(self._before) - 1
            if isinstance(action, _Run):
                kind, stage, _ = action.operation
                self._cost.append(stage * len(KINDS) + _KIND_INDEX[kind])
                rank.nodes.append(rank.node)
                self._finish(rank, action.operation)
            else:
                self._cost.append(_NONE)

    # ------------------------------------------------------------ actions of one rank

    def _actions(self, rank: int) -> Iterator[_Action]:
        order = self._schedule.order[rank]
        if self._schedule.sends is Sends.PAIRED:
            return self._paired(order)
        if self._schedule.sends is Sends.PHASES:
            return self._phases(order)
        return self._free(order)

    def _free(self, order: tuple[Operation, ...]) -> Iterator[_Action]:
        for operation in order:
            yield _Run(operation, self._input(operation))
            output = self._output(operation)
            if output is not None:
                yield _Send(output)

    def _phases(self, order: tuple[Operation, ...]) -> Iterator[_Action]:
        pending: list[_Message] = []
        kind = None
        for operation in order:
            if operation.kind is not kind:
                for message in pending:
                    yield _WaitSend(message)
                pending = []
                kind = operation.kind
            needs, output = self._input(operation), self._output(operation)
            if needs is not None:
                yield _PostRecv(needs)
            yield _Run(operation, needs)
            if output is not None:
                yield _Send(output)
                pending.append(output)
        for message in pending:
            yield _WaitSend(message)

    def _paired(self, order: tuple[Operation, ...]) -> Iterator[_Action]:
        kinds = [operation.kind for operation in order]
        first_backward = kinds.index(EventKind.BACKWARD) if EventKind.BACKWARD in kinds else len(kinds)
        last_forward = len(kinds) - 1 - kinds[::-1].index(EventKind.FORWARD) if EventKind.FORWARD in kinds else -1
        in_flight: _Message | None = None  # Sent but not yet waited for.
        unsent: _Message | None = None  # To be sent with the next receive.
        for index, operation in enumerate(order):
            needs, output = self._input(operation), self._output(operation)
            if unsent is not None:
                yield _Send(unsent)
            if needs is not None:
                yield _PostRecv(needs)
            if unsent is not None:
                yield _WaitSend(unsent)
                unsent = None
            if operation.kind is EventKind.REDUCE and in_flight is not None:
                yield _WaitSend(in_flight)
                in_flight = None
            yield _Run(operation, needs)
            if in_flight is not None:
                yield _WaitSend(in_flight)
                in_flight = None
            if output is None:
                continue
            if first_backward - 1 <= index <= last_forward:
                unsent = output
            else:
                yield _Send(output)
                in_flight = output
        if unsent is not None:  # No operation follows.
            yield _Send(unsent)
            in_flight = unsent
        if in_flight is not None:
            yield _WaitSend(in_flight)

    def _input(self, operation: Operation) -> _Message | None:
        """Return the message that an operation waits for, or None if it needs no input from another rank."""
        kind, stage, micro = operation
        backward = _SENDS_BACKWARD.get(kind)
        if backward is None:
            return None
        source = (self._next if backward else self._previous)[stage]
        return None if source < 0 or self._on_same_rank(source, stage) else _Message(backward, source, micro)

    def _output(self, operation: Operation) -> _Message | None:
        """Return the message that an operation sends to another rank, if any."""
        kind, stage, micro = operation
        backward = _SENDS_BACKWARD.get(kind)
        if backward is None:
            return None
        target = (self._previous if backward else self._next)[stage]
        return None if target < 0 or self._on_same_rank(target, stage) else _Message(backward, stage, micro)

    def _on_same_rank(self, one: int, other: int) -> bool:
        return self._schedule.stage_rank[one] == self._schedule.stage_rank[other]

    # ------------------------------------------------------------ validation

    def _finish(self, rank: _RankCursor, operation: Operation) -> None:
        """Mark an operation as done. Raise UsageError if it is a duplicate or a same-rank dependency has not run."""
        kind, stage, micro = operation
        done = rank.done
        missing: Operation | None = None
        if kind is EventKind.WEIGHT_GRAD:
            missing = Operation(EventKind.INPUT_GRAD, stage, micro)
        elif kind is EventKind.FORWARD:
            before = self._previous[stage]
            if before >= 0 and self._on_same_rank(before, stage):
                missing = Operation(EventKind.FORWARD, before, micro)
        elif kind is not EventKind.REDUCE:
            missing = Operation(EventKind.FORWARD, stage, micro)
            after = self._next[stage]
            if missing in done and after >= 0 and self._on_same_rank(after, stage):
                missing = Operation(kind, after, micro)
                if missing not in done:  # Either backward may be split into input and weight gradients.
                    other = EventKind.INPUT_GRAD if kind is EventKind.BACKWARD else EventKind.BACKWARD
                    missing = Operation(other, after, micro)
        if missing is not None and missing not in done:
            raise UsageError(
                f"schedule {self._schedule.name}: rank {rank.number} runs its {operation} before its {missing}."
            )
        if operation in done:
            raise UsageError(f"schedule {self._schedule.name}: rank {rank.number} runs its {operation} twice.")
        done.add(operation)

    def _deadlock_error(self, ranks: list[_RankCursor]) -> UsageError:
        """Build the deadlock error. Prefer a rank that waits for a message that is never sent, then the lowest rank."""
        problems = []
        for message, number in sorted(self._waiting.items(), key=lambda item: item[1]):
            rank = ranks[number]
            source = self._schedule.stage_rank[message.stage]
            direction = "backward" if message.backward else "forward"
            producer = f"{direction} of stage {message.stage}, micro-batch {message.micro}"
            if isinstance(rank.blocked_on, _Run):
                never = message not in map(self._output, self._schedule.order[source])
                cause = "never runs it" if never else f"is itself blocked before its {_format_blocked(ranks[source])}"
                text = f"rank {number} deadlocks before its {rank.blocked_on.operation}: it needs the {producer}"
                problems.append((not never, f"{text} from rank {source}, which {cause}."))
            else:
                problems.append((True, f"rank {number} deadlocks waiting until its {producer} is received."))
        return UsageError(f"schedule {self._schedule.name}: {min(problems, key=lambda item: item[0])[1]}")


def _format_blocked(rank: _RankCursor) -> str:
    """Describe the action that a rank is blocked on."""
    if isinstance(rank.blocked_on, _Run):
        return str(rank.blocked_on.operation)
    return "sends are received"


def _neighbors(schedule: Schedule) -> tuple[list[int], list[int]]:
    """Return each stage's predecessor and successor (-1 at the ends). Raise UsageError for invalid chains."""
    chains = schedule.routes or (tuple(range(schedule.stages)),)
    previous, following = [_NONE] * schedule.stages, [_NONE] * schedule.stages
    if sorted(stage for chain in chains for stage in chain) != list(range(schedule.stages)):
        raise UsageError(
            f"schedule {schedule.name}: its stage chains must contain each of the {schedule.stages} stages exactly "
            "once."
        )
    for chain in chains:
        for before, after in pairwise(chain):
            following[before], previous[after] = after, before
    return previous, following
