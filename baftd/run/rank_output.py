"""Read the output of the ranks that have died without a Python error, from the relay or from their log files.

`baftd.run.relay` explains the design, and `baftd.supervision.aborts` judges the text.

If a rank's stderr is another file than a log of torchrun or msrun, other nodes may write to it too. With several nodes,
only the lines that PyTorch has labeled with the rank count then. The same goes for `mpirun` inside the command.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import stat
import time
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from baftd.run.relay import OutputRelay
from baftd.run.step_clock import RankKey, rank_key
from baftd.supervision.aborts import Line, Writers, find_abort
from baftd.supervision.rank_state import RankAbort, RankState
from baftd.system.deadline import call_with_deadline
from baftd.system.procfs import descriptor_info, initial_environment

__all__ = ["AbortReader"]

MAX_LOG_BYTES = 1 << 19
MAX_POSITIONS = 1024
TIMEOUT = 1.0
"""Seconds for which a hung file system may delay the supervision."""
_LAUNCHER_VARIABLES = ("OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMIX_RANK", "SLURM_STEP_ID")
"""These are set by the launchers that also print the output of other nodes."""


class _LogFile:
    """The file that is a rank's stderr. Following it takes no access to its file system."""

    def __init__(self, pid: int, path: str, size: int, now: float) -> None:
        self.path = path
        self._pid = pid
        self._positions = deque([(now, size)], MAX_POSITIONS)
        """Each position that the rank has had, and when it was last seen there."""

    def follow(self, now: float) -> None:
        """Note how much the rank has written."""
        with contextlib.suppress(OSError, KeyError):  # it has just exited
            known = self._positions[-1][1]
            position = max(known, int(descriptor_info(self._pid, 2)["pos"]))
            if position == known:
                self._positions.pop()
            self._positions.append((now, position))

    def read(self) -> list[tuple[float, bytes]]:
        """Return the end of the file in pieces, each with the earliest time at which it may have been written."""
        with open(self.path, "rb") as file:
            start = file.seek(max(self._positions[0][1], os.fstat(file.fileno()).st_size - MAX_LOG_BYTES))
            data = file.read(MAX_LOG_BYTES)
        offsets = [max(0, position - start) for _, position in self._positions]
        bounds = zip(self._positions, offsets, [*offsets[1:], len(data)], strict=True)
        return [(at, data[begin:end]) for (at, _), begin, end in bounds]


@dataclass
class _Output:
    """Where one rank prints."""

    log: _LogFile | None = None
    is_merged: bool = False
    """Whether its launcher merges the output of several nodes."""
    step: int = -1
    since: float = 0.0
    """Earlier output precedes its last step, so the rank has survived it."""
    is_read: bool = False
    abort: RankAbort | None = None


class AbortReader:
    """Follows the output of one attempt's ranks."""

    def __init__(self, relay: OutputRelay) -> None:
        self._relay = relay
        self._outputs: dict[RankKey, _Output] = {}
        self._observed_at = time.monotonic()
        self._claimed: set[tuple[float, str]] = set()
        """The aborts in the node's output that have been given to a rank."""

    def annotate(self, ranks: Sequence[RankState]) -> list[RankState]:
        """Return `ranks` with their `abort`. Call this whenever their state has been read."""
        last_alive, self._observed_at = self._observed_at, time.monotonic()
        for rank in sorted(ranks, key=lambda rank: rank.signal != signal.SIGABRT):  # these have the first claim
            if (output := self._outputs.get(rank_key(rank))) is None:
                output = self._outputs[rank_key(rank)] = _find_output(rank.pid, self._observed_at)
            if rank.step != output.step:
                output.step = rank.step
                output.since = last_alive
            if _may_have_aborted(rank) and not output.is_read:
                output.is_read = True
                output.abort = self._read(rank, output, _find_writers(rank, output, ranks), last_alive)
            elif output.log is not None and rank.is_attached and not output.is_read:
                output.log.follow(self._observed_at)
        return [replace(rank, abort=self._outputs[rank_key(rank)].abort) for rank in ranks]

    def _read(self, rank: RankState, output: _Output, writers: Writers, last_alive: float) -> RankAbort | None:
        if output.log is None:
            pieces = self._relay.read()
        else:
            try:
                pieces = call_with_deadline(os.path.dirname(output.log.path), output.log.read, TIMEOUT)
            except OSError:  # the death is reported without a cause
                return None
        lines = _split_lines((at, data) for at, data in pieces if at >= output.since)
        abort = find_abort(lines, rank.rank, writers, last_alive)
        if abort is None or output.log is not None:
            return abort
        if (abort.at, abort.message) in self._claimed:
            return None
        self._claimed.add((abort.at, abort.message))
        return replace(abort, is_timed=True)


def _may_have_aborted(rank: RankState) -> bool:
    if rank.error is not None or rank.has_crashed:
        return False
    if rank.signal:
        return rank.signal == signal.SIGABRT and (rank.has_died or rank.is_attached)
    return rank.has_died and not rank.is_signaled  # its launcher may have reaped it before its signal was seen


def _find_output(pid: int, now: float) -> _Output:
    """Look up a rank's stderr. If that fails, the rank has probably inherited this process's."""
    output, link = _Output(), f"/proc/{pid}/fd/2"
    with contextlib.suppress(OSError):
        path = os.readlink(link)
        if path == os.readlink("/proc/self/fd/2"):
            return output
        variables = initial_environment(pid)
        output.is_merged = any(variables.get(name) not in (None, os.environ.get(name)) for name in _LAUNCHER_VARIABLES)
        status = call_with_deadline(os.path.dirname(path), lambda: os.stat(link), TIMEOUT)
        if stat.S_ISREG(status.st_mode):
            output.log = _LogFile(pid, path, status.st_size, now)
    return output


def _find_writers(rank: RankState, output: _Output, ranks: Sequence[RankState]) -> Writers:
    local_ranks = {other.rank for other in ranks if other.job == rank.job}
    if output.log is None:
        may_have_other_nodes = output.is_merged
    elif re.search(rf"/(attempt_\d+/\d+/stderr|worker_{rank.rank})\.log$", output.log.path):  # torchrun's or msrun's
        return Writers.RANK
    else:
        may_have_other_nodes = True
    if may_have_other_nodes and len(local_ranks) < rank.world:
        return Writers.ANY_NODE
    return Writers.NODE if len(local_ranks) > 1 else Writers.RANK


def _split_lines(pieces: Iterable[tuple[float, bytes]]) -> list[Line]:
    """Give each line the time of its last piece, since it may continue a progress bar that is much older."""
    lines = []
    unfinished = b""
    at = 0.0
    for at, data in pieces:
        *finished, unfinished = re.split(rb"[\r\n]", unfinished + data)
        lines += [Line(at, text.decode(errors="replace")) for text in finished if text]
    if unfinished:
        lines.append(Line(at, unfinished.decode(errors="replace")))
    return lines
