"""What a pipeline does in a step, as values: operations, schedules, their durations, and the timeline they make.

A *schedule* is the order in which each rank carries out its operations. With the *times* of the operations it makes a
*timeline* (`simulate.py`): begin and end of every operation, hence every gap between them. All times are seconds; any
number type that adds and compares will do, and integers give exact results.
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
from baftd.pipeline.events import OPERATIONS, EventKind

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
    """Where in a step a rank is idle."""

    FILL = "fill"
    """Before its first operation."""
    STEADY = "steady"
    """Between its first operation and its last forward, and whatever lies before its first backward."""
    COOLDOWN = "cooldown"
    """After its last forward and its first backward, before its last operation."""
    DRAIN = "drain"
    """After its last operation, but not in a collective: its last sends are not over."""
    COLLECTIVE = "collective"
    """After its last operation, waiting for the others in the collective that ends the step."""
    DATA = "data"
    """Waiting for the next batch. Only measured: no model knows of it."""

    def __str__(self) -> str:
        return self.value


class Operation(NamedTuple):
    """One operation: forward, backward ... of one micro-batch on one stage. `micro` is -1 for REDUCE."""

    kind: EventKind
    stage: int
    micro: int

    def __str__(self) -> str:
        what = self.kind.name.lower().replace("_", " ")
        return f"{what} of stage {self.stage}" + (f", micro-batch {self.micro}" if self.micro >= 0 else "")


class Sends(str, enum.Enum):
    """When a rank waits for what it has sent. A send is over when its receiver has asked for it (gloo buffers nothing,
    NCCL little), so a rank that waits for a send waits for the receiver."""

    FREE = "free"
    """Never: models, and torch's schedules with several stages a rank, which post receives early and wait for sends
    when all operations are done."""
    PHASES = "phases"
    """All forward sends before the first backward, all backward sends at the end: torch's GPipe."""
    PAIRED = "paired"
    """Each with the next receive, in warm-up and cool-down after the next operation: torch's 1F1B."""


@dataclass(frozen=True)
class Schedule:
    """Who does what in which order."""

    name: str
    ranks: int
    """p"""
    micro: int
    """m, micro-batches of a step."""
    stages: int
    stage_rank: tuple[int, ...]
    """Rank of each stage; a stage that lives on several ranks (Chimera) is numbered once for each."""
    order: tuple[tuple[Operation, ...], ...]
    """Operations of each rank."""
    sends: Sends = Sends.FREE
    routes: tuple[tuple[int, ...], ...] = ()
    """Chains of stages, first to last, each stage in one of them; empty: one chain 0, 1, 2 ... (Chimera has two)."""

    @staticmethod
    def of_orders(
        name: str,
        orders: Sequence[Iterable[tuple[int, int, int]]],
        stage_rank: Sequence[int],
        sends: Sends = Sends.FREE,
    ) -> Schedule:
        """A schedule from (kind, stage, micro-batch) of every rank, as `events.unpack_order` gives them.

        Raises UsageError for a stage that is unknown or another rank's, and for kinds that are no operations."""
        found = []
        for rank, operations in enumerate(orders):
            order = []
            for kind, stage, micro in operations:
                operation = Operation(EventKind(kind), stage, micro)
                if operation.kind not in OPERATIONS:
                    raise UsageError(f"rank {rank} of schedule {name} has a {operation.kind.name}: no operation.")
                if not 0 <= stage < len(stage_rank) or stage_rank[stage] != rank:
                    raise UsageError(f"rank {rank} of schedule {name} does not hold the stage of its {operation}.")
                order.append(operation)
            found.append(tuple(order))
        micro = 1 + max((operation.micro for order in found for operation in order), default=-1)
        return Schedule(name, len(found), micro, len(stage_rank), tuple(stage_rank), tuple(found), sends)

    def own(self, rank: int) -> tuple[int, ...]:
        """Stages of a rank."""
        return tuple(stage for stage, holder in enumerate(self.stage_rank) if holder == rank)

    @cached_property
    def links(self) -> Links:
        """What each operation waits for, worked out once. Raises UsageError, naming rank and operation, for an order in
        which ranks would wait for each other for ever."""
        return link(self)


@dataclass(frozen=True)
class StageTimes:
    """Seconds of one operation of a stage, by kind."""

    forward: float = 0
    backward: float = 0
    """Gradients of input and weights together."""
    input_grad: float = 0
    weight_grad: float = 0
    reduce: float = 0

    def of(self, kind: EventKind) -> float:
        """Seconds of one operation of that kind. Raises KeyError for what is no operation."""
        return {
            EventKind.FORWARD: self.forward,
            EventKind.BACKWARD: self.backward,
            EventKind.INPUT_GRAD: self.input_grad,
            EventKind.WEIGHT_GRAD: self.weight_grad,
            EventKind.REDUCE: self.reduce,
        }[kind]


@dataclass(frozen=True)
class Times:
    """What a simulation needs to know beside the schedule. Seconds."""

    stages: tuple[StageTimes, ...]
    send: float = 0
    """From the moment at which sender and receiver are both there to the arrival."""
    receive: float = 0
    """From the arrival until the receiver's operation can begin."""
    tail: float = 0
    """From the end of the step's last operation (with a barrier: from the barrier) to the next step: the update."""
    barrier: bool = True
    """All ranks wait for each other at the end of a step (a gradient-norm or data-parallel reduction)."""

    @staticmethod
    def uniform(stages: int, times: StageTimes, *, send: float = 0, tail: float = 0, barrier: bool = True) -> Times:
        """The same times for each of so many stages."""
        return Times((times,) * stages, send=send, tail=tail, barrier=barrier)


class Timed(NamedTuple):
    """An operation and when it ran, seconds after the step's begin."""

    operation: Operation
    begin: float
    end: float


class Gap(NamedTuple):
    """A span in which a rank is idle, seconds after the step's begin."""

    kind: GapKind
    begin: float
    end: float
    before: Operation | None
    """The operation that ends it; None: the end of the step."""

    @property
    def seconds(self) -> float:
        """Its length."""
        return self.end - self.begin


@dataclass(frozen=True)
class Timeline:
    """One step of a schedule. On each rank the spans of operations, gaps and tail add up to `periods[rank]`."""

    schedule: Schedule
    times: Times
    operations: tuple[tuple[Timed, ...], ...]
    """Of each rank, in order."""
    begins: tuple[float, ...]
    """Where the step begins on each rank: behind its last operation (or the barrier) and the tail of the step before.
    The earliest is 0."""
    ends: tuple[float, ...]
    """Where it ends there: behind its tail."""

    @property
    def period(self) -> float:
        """Seconds from one step to the next, of the slowest rank; in a steady state all have the same."""
        return max((end - begin for begin, end in zip(self.begins, self.ends, strict=True)), default=0)

    def gaps(self, rank: int) -> tuple[Gap, ...]:
        """Every gap of a rank that is longer than rounding may make it, in order."""
        found = []
        at = self.begins[rank]
        least = _ROUNDING * self.ends[rank]
        timed = self.operations[rank]
        for kind, (operation, begin, end) in zip(gap_kinds([one.operation for one in timed]), timed, strict=True):
            if begin - at > least:
                found.append(Gap(kind, at, begin, operation))
            at = end
        over = self.ends[rank] - self.times.tail
        if over - at > least:
            found.append(Gap(GapKind.COLLECTIVE if self.times.barrier else GapKind.DRAIN, at, over, None))
        return tuple(found)

    def idle(self, rank: int) -> float:
        """Seconds of a step in which a rank is idle."""
        return sum(gap.seconds for gap in self.gaps(rank))

    def idle_by_kind(self, rank: int) -> dict[GapKind, float]:
        """The same by kind of gap, in the order of a step; kinds without a gap are left out."""
        found: dict[GapKind, float] = {}
        for gap in self.gaps(rank):
            found[gap.kind] = found.get(gap.kind, 0.0) + gap.seconds
        return found

    def busy(self, rank: int) -> float:
        """Seconds of a step in which a rank computes."""
        return sum(end - begin for _, begin, end in self.operations[rank])


def gap_kinds(order: Sequence[Operation]) -> tuple[GapKind, ...]:
    """The kind of a gap before each operation of a rank; the same rule for what is predicted and what is measured."""
    last_forward = max((at for at, one in enumerate(order) if one.kind is EventKind.FORWARD), default=-1)
    first_backward = next((at for at, one in enumerate(order) if one.kind in _BACKWARDS), len(order))
    steady = max(last_forward, first_backward)
    return tuple(
        GapKind.FILL if at == 0 else GapKind.STEADY if at <= steady else GapKind.COOLDOWN for at in range(len(order))
    )


_ROUNDING = 1e-12
"""Part of a step: additions in another order differ by less."""
_BACKWARDS = frozenset({EventKind.BACKWARD, EventKind.INPUT_GRAD})


# What each operation of a schedule waits for: the schedule as a graph, in an order in which it can be walked once.
#
# A node is an operation, or a wait for a send that was fired earlier. It begins when the node before it on its rank has
# ended and its message, if it waits for one, has arrived. A message is on its way once it was sent and, where senders are
# held (`Sends`), its receiver has asked for it.
#
# How torch 2.13 waits, of which `Sends` speaks (torch/distributed/pipelining/schedules.py):
#
# - GPipe asks for an input when it needs it; sends are kept, and waited for behind the last forward and behind the last
#   backward.
# - 1F1B fires a send together with the next receive and waits for both. Warm-up and cool-down fire it at once and wait
#   for it behind the next operation; the last forward of the warm-up is sent with the first backward's receive.
# - Schedules of several stages a rank post receives long before they are needed, and wait for sends when everything else
#   is done.

KINDS = (
    EventKind.FORWARD,
    EventKind.BACKWARD,
    EventKind.INPUT_GRAD,
    EventKind.WEIGHT_GRAD,
    EventKind.REDUCE,
)
"""A node's `cost` is its stage times their number plus the place of its kind here."""
_PLACE = {kind: place for place, kind in enumerate(KINDS)}
_HANDS_ON = {EventKind.FORWARD: False, EventKind.BACKWARD: True, EventKind.INPUT_GRAD: True}
_NONE = -1


@dataclass(frozen=True)
class Links:
    """The graph. Nodes 0 to ranks - 1 are the step's begin on each rank; every node comes after those it needs."""

    before: array[int]
    """The node before it on its rank; -1 for a begin."""
    sender: array[int]
    """The node after which its message was sent; -1: it waits for none."""
    asker: array[int]
    """The node after which the receiver asked for the message; -1: it comes without being asked for."""
    cost: array[int]
    """See KINDS; -1: no operation, a wait for a send."""
    operations: tuple[array[int], ...]
    """Nodes of each rank's operations, in their order."""
    last: tuple[int, ...]
    """The last node of each rank."""


class _Message(NamedTuple):
    """What a stage hands on: to the next one (forward) or to the one before (backward)."""

    backward: bool
    stage: int
    micro: int


class _Run(NamedTuple):
    """Carry out an operation once its message, if it needs one, has arrived."""

    operation: Operation
    needs: _Message | None


class _Send(NamedTuple):
    message: _Message


class _Ask(NamedTuple):
    """Post a receive."""

    message: _Message


class _Over(NamedTuple):
    """Wait until a message that was sent has arrived."""

    message: _Message


_Action = _Run | _Send | _Ask | _Over


@dataclass
class _Rank:
    """A rank on its walk through its actions."""

    number: int
    actions: Iterator[_Action]
    at: int
    """Its newest node."""
    nodes: array[int] = field(default_factory=lambda: array("i"))
    done: set[Operation] = field(default_factory=set)
    held: _Run | _Over | None = None
    """What it cannot do yet."""


def link(schedule: Schedule) -> Links:
    """See `Schedule.links`."""
    return _Linker(schedule).link()


class _Linker:
    """Walks all ranks, each as far as it can go, until all are through."""

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._previous, self._next = _neighbours(schedule)
        self._sent: dict[_Message, int] = {}
        self._asked: dict[_Message, int] = {}
        self._waiting: dict[_Message, int] = {}
        ranks = schedule.ranks
        self._before = array("i", [_NONE] * ranks)
        self._sender = array("i", [_NONE] * ranks)
        self._asker = array("i", [_NONE] * ranks)
        self._cost = array("i", [_NONE] * ranks)

    def link(self) -> Links:
        ranks = [_Rank(rank, self._actions(rank), rank) for rank in range(self._schedule.ranks)]
        ready = list(reversed(ranks))
        while ready:
            rank = ready.pop()
            for message in self._walk(rank):
                woken = self._waiting.pop(message, None)
                if woken is not None:
                    ready.append(ranks[woken])
        if self._waiting:
            raise self._stuck(ranks)
        return Links(
            self._before,
            self._sender,
            self._asker,
            self._cost,
            tuple(rank.nodes for rank in ranks),
            tuple(rank.at for rank in ranks),
        )

    def _walk(self, rank: _Rank) -> list[_Message]:
        """Go on until the rank must wait. Returns messages that others may wait for."""
        news: list[_Message] = []
        free = self._schedule.sends is Sends.FREE
        while True:
            action = rank.held or next(rank.actions, None)
            rank.held = None
            if action is None:
                return news
            if isinstance(action, _Send):
                self._sent[action.message] = rank.at
                news.append(action.message)
                continue
            if isinstance(action, _Ask):
                self._asked[action.message] = rank.at
                news.append(action.message)
                continue
            needs, there = (action.needs, self._sent) if isinstance(action, _Run) else (action.message, self._asked)
            if needs is not None and needs not in there:
                rank.held = action
                self._waiting[needs] = rank.number
                return news
            self._before.append(rank.at)
            self._sender.append(_NONE if needs is None else self._sent[needs])
            self._asker.append(_NONE if needs is None or free else self._asked[needs])
            rank.at = len(self._before) - 1
            if isinstance(action, _Run):
                kind, stage, _ = action.operation
                self._cost.append(stage * len(KINDS) + _PLACE[kind])
                rank.nodes.append(rank.at)
                self._finish(rank, action.operation)
            else:
                self._cost.append(_NONE)

    # ------------------------------------------------------------ what a rank does

    def _actions(self, rank: int) -> Iterator[_Action]:
        order = self._schedule.order[rank]
        if self._schedule.sends is Sends.PAIRED:
            return self._paired(order)
        if self._schedule.sends is Sends.PHASES:
            return self._phases(order)
        return self._free(order)

    def _free(self, order: tuple[Operation, ...]) -> Iterator[_Action]:
        for operation in order:
            yield _Run(operation, self._needs(operation))
            made = self._makes(operation)
            if made is not None:
                yield _Send(made)

    def _phases(self, order: tuple[Operation, ...]) -> Iterator[_Action]:
        kept: list[_Message] = []
        kind = None
        for operation in order:
            if operation.kind is not kind:
                for message in kept:
                    yield _Over(message)
                kept = []
                kind = operation.kind
            needs, made = self._needs(operation), self._makes(operation)
            if needs is not None:
                yield _Ask(needs)
            yield _Run(operation, needs)
            if made is not None:
                yield _Send(made)
                kept.append(made)
        for message in kept:
            yield _Over(message)

    def _paired(self, order: tuple[Operation, ...]) -> Iterator[_Action]:
        kinds = [operation.kind for operation in order]
        first_backward = kinds.index(EventKind.BACKWARD) if EventKind.BACKWARD in kinds else len(kinds)
        last_forward = len(kinds) - 1 - kinds[::-1].index(EventKind.FORWARD) if EventKind.FORWARD in kinds else -1
        fired: _Message | None = None  # sent, and not waited for yet
        unsent: _Message | None = None  # to be sent with the next receive
        for place, operation in enumerate(order):
            needs, made = self._needs(operation), self._makes(operation)
            if unsent is not None:
                yield _Send(unsent)
            if needs is not None:
                yield _Ask(needs)
            if unsent is not None:
                yield _Over(unsent)
                unsent = None
            if operation.kind is EventKind.REDUCE and fired is not None:
                yield _Over(fired)
                fired = None
            yield _Run(operation, needs)
            if fired is not None:
                yield _Over(fired)
                fired = None
            if made is None:
                continue
            if first_backward - 1 <= place <= last_forward:
                unsent = made
            else:
                yield _Send(made)
                fired = made
        if unsent is not None:  # no operation follows
            yield _Send(unsent)
            fired = unsent
        if fired is not None:
            yield _Over(fired)

    def _needs(self, operation: Operation) -> _Message | None:
        """The message that an operation waits for; None: it needs nothing of another rank."""
        kind, stage, micro = operation
        backward = _HANDS_ON.get(kind)
        if backward is None:
            return None
        source = (self._next if backward else self._previous)[stage]
        return None if source < 0 or self._same(source, stage) else _Message(backward, source, micro)

    def _makes(self, operation: Operation) -> _Message | None:
        """The message that leaves the rank when an operation has ended."""
        kind, stage, micro = operation
        backward = _HANDS_ON.get(kind)
        if backward is None:
            return None
        target = (self._previous if backward else self._next)[stage]
        return None if target < 0 or self._same(target, stage) else _Message(backward, stage, micro)

    def _same(self, one: int, other: int) -> bool:
        return self._schedule.stage_rank[one] == self._schedule.stage_rank[other]

    # ------------------------------------------------------------ what cannot be

    def _finish(self, rank: _Rank, operation: Operation) -> None:
        """Note that an operation was carried out. Raises UsageError if what it needs of its own rank was not."""
        kind, stage, micro = operation
        done = rank.done
        missing: Operation | None = None
        if kind is EventKind.WEIGHT_GRAD:
            missing = Operation(EventKind.INPUT_GRAD, stage, micro)
        elif kind is EventKind.FORWARD:
            before = self._previous[stage]
            if before >= 0 and self._same(before, stage):
                missing = Operation(EventKind.FORWARD, before, micro)
        elif kind is not EventKind.REDUCE:
            missing = Operation(EventKind.FORWARD, stage, micro)
            after = self._next[stage]
            if missing in done and after >= 0 and self._same(after, stage):
                missing = Operation(kind, after, micro)
                if missing not in done:  # one of them may be split into input and weight gradients
                    other = EventKind.INPUT_GRAD if kind is EventKind.BACKWARD else EventKind.BACKWARD
                    missing = Operation(other, after, micro)
        if missing is not None and missing not in done:
            raise UsageError(
                f"schedule {self._schedule.name}: rank {rank.number} carries out its {operation} before its {missing}."
            )
        if operation in done:
            raise UsageError(f"schedule {self._schedule.name}: rank {rank.number} carries out its {operation} twice.")
        done.add(operation)

    def _stuck(self, ranks: list[_Rank]) -> UsageError:
        """Which rank waits for what for ever: the first one that waits for what nobody does, else the first one."""
        said = []
        for message, number in sorted(self._waiting.items(), key=lambda item: item[1]):
            rank = ranks[number]
            source = self._schedule.stage_rank[message.stage]
            word = "backward" if message.backward else "forward"
            what = f"{word} of stage {message.stage}, micro-batch {message.micro}"
            if isinstance(rank.held, _Run):
                never = message not in map(self._makes, self._schedule.order[source])
                why = "does not have it" if never else f"waits itself before its {_held(ranks[source])}"
                said.append(
                    (not never, f"rank {number} waits for ever before its {rank.held.operation}: it needs the {what} "
                     f"of rank {source}, which {why}.")
                )  # fmt: skip
            else:
                said.append((True, f"rank {number} waits for ever until its {what} is received."))
        return UsageError(f"schedule {self._schedule.name}: {min(said, key=lambda one: one[0])[1]}")


def _held(rank: _Rank) -> str:
    """What a rank waits for, in words."""
    if isinstance(rank.held, _Run):
        return str(rank.held.operation)
    return "sends are received"


def _neighbours(schedule: Schedule) -> tuple[list[int], list[int]]:
    """The stages before and after each, -1 at the ends. Raises UsageError unless the chains hold each stage once."""
    chains = schedule.routes or (tuple(range(schedule.stages)),)
    previous, following = [_NONE] * schedule.stages, [_NONE] * schedule.stages
    if sorted(stage for chain in chains for stage in chain) != list(range(schedule.stages)):
        raise UsageError(f"schedule {schedule.name}: its chains do not hold each of {schedule.stages} stages once.")
    for chain in chains:
        for before, after in pairwise(chain):
            following[before], previous[after] = after, before
    return previous, following
