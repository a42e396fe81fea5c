"""Make ranks wait for each other's data replays in baftd, because a collective would time out.

This is no barrier: some ranks have no loader, and a script may run collectives before it opens one. Before `resume()`
returns anywhere, each rank announces how many positions it has to restore. Its n-th restore belongs to *round* n. After
a restore, it waits for that round, and after its last one for all rounds. A rank without any waits in `resume()`.

A wait lasts only while some rank is advancing, so it cannot deadlock. If none has even begun, the others may need this
rank in a collective first. It then goes on, and its collectives get a long timeout until those restores are over.

The ranks share a few counters in the default group's store. They poll less often the larger the job and the longer the
wait, and not at all in a step.
"""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from functools import partial
from typing import Any

import torch

from baft_client.process._pauses import JOIN_TIMEOUT, pause_while
from baft_client.session import Session
from baft_torch._dist.group import collective_timeout
from baftd.telemetry import get_logger

__all__ = ["ReplayWait"]

GRACE = 3.0
"""Seconds to wait for ranks that have not begun their restore."""
BEAT_INTERVAL = 10.0
"""The most seconds between two signs of progress from a rank, and between two polls."""
POLLS_PER_SECOND = 5000
"""The limit for the whole job."""
LONG_TIMEOUT = timedelta(days=1)

_ALL_ROUNDS = "pending/all"
_PULSE = "pulse"
"""Counts the ranks that are restoring, plus `_BEAT` for each sign of progress."""
_BEAT = 1 << 24


class ReplayWait:
    """One rank's part. Without a session or without other ranks, it never waits."""

    def __init__(self, session: Session | None = None) -> None:
        self._store: Any = None
        self._announced = 0
        self._finished = 0
        self._extension = ExitStack()
        if session is None or session.world == 1 or (timeout := collective_timeout()) is None:
            return
        self._timeout = timeout
        self._interval = min(BEAT_INTERVAL, timeout / 8)
        self._world = session.world
        self._is_advancing = session.run_reporter.is_waiting  # a restore is a pause for as long as it advances
        self._prefix = f"baftd/{session.job}/{session.incarnation}/"
        self._store = torch.distributed.distributed_c10d._get_default_store()

    def close(self) -> None:
        """Give the collectives their own timeouts back, and release the store."""
        self._extension.close()
        self._store = None

    def announce(self, restores: int) -> None:
        """Tell the other ranks how many positions this one will restore. Call this while the checkpoint is loaded."""
        for number in range(self._announced, restores):
            self._add(f"pending/{number}", 1)
            self._add(_ALL_ROUNDS, 1)
        self._announced = max(restores, self._announced)

    def on_resume(self) -> None:
        """Wait for the other ranks' restores if this one has announced none."""
        if not self._announced:
            self._wait(partial(self._is_zero, _ALL_ROUNDS))

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Let the other ranks wait during the block, and then wait for them."""
        if self._store is None:
            yield
            return
        self._add(_PULSE, _BEAT + 1)
        try:
            with _repeating(self._beat, self._interval):
                yield
        finally:
            is_over = self._finish_round()
            self._add(_PULSE, _BEAT - 1)
        self._wait(is_over)

    def agree(self, question: str, answer: bool) -> bool:
        """Return the answer of the first rank that has asked this question in the current round."""
        if self._store is None:
            return answer
        key = f"{self._prefix}answer/{self._finished}/{question}"
        return bool(int(self._store.compare_set(key, "", str(int(answer)))))

    def _beat(self) -> None:
        if self._is_advancing():
            self._add(_PULSE, _BEAT)

    def _finish_round(self) -> Callable[[], bool]:
        """Count a restore, and return the condition to wait for."""
        number = self._finished
        self._finished += 1
        if number >= self._announced:  # an integration keeps its own position, and has a loader on every rank
            key = f"unannounced/{number}"
            self._add(key, 1)
            return lambda: self._add(key, 0) >= self._world
        self._add(f"pending/{number}", -1)
        self._add(_ALL_ROUNDS, -1)
        return partial(self._is_zero, f"pending/{number}" if self._finished < self._announced else _ALL_ROUNDS)

    def _wait(self, is_over: Callable[[], bool]) -> None:
        if self._poll(is_over):
            return
        self._extension.close()
        timeouts = self._extension.enter_context(ExitStack())
        _extend_timeouts(timeouts)

        def end_if_over() -> None:
            if self._store is None or is_over():
                timeouts.close()
                ended.set()

        ended = self._extension.enter_context(_repeating(end_if_over, 6 * self._interval))
        self._extension.enter_context(_before_first_transfer(partial(self._poll, is_over)))

    def _poll(self, is_over: Callable[[], bool]) -> bool:
        """Wait while any rank advances. Return False if the restores to wait for have yet to begin."""
        if self._store is None or is_over():
            return True
        began = changed_at = time.monotonic()
        pulse = 0
        with pause_while(lambda: pulse // _BEAT):
            while self._store is not None:
                now = time.monotonic()
                if (latest := self._add(_PULSE, 0)) != pulse:
                    pulse, changed_at = latest, now
                is_any_restoring = pulse % _BEAT > 0
                if now - changed_at > (self._timeout / 2 if is_any_restoring else min(GRACE, self._timeout / 4)):
                    return is_any_restoring  # if that rank is stuck, the next collective reports it
                time.sleep(min(max((now - began) / 8, 2 * self._world / POLLS_PER_SECOND, 0.01), self._interval))
                if is_over():
                    break
        return True

    def _is_zero(self, key: str) -> bool:
        return self._add(key, 0) == 0

    def _add(self, key: str, amount: int) -> int:
        """Add to a counter and return its value. Without a store, that is 0."""
        if (store := self._store) is None:
            return 0
        try:
            return int(store.add(self._prefix + key, amount))
        except RuntimeError as error:  # its host has failed or finished, which the next collective reports
            get_logger("torch").debug("replay_wait_ended", error=repr(error))
            self._store = None
            return 0


@contextmanager
def _repeating(action: Callable[[], None], interval: float) -> Iterator[threading.Event]:
    """Call `action` in a thread until the block ends, or until the yielded event is set."""
    ended = threading.Event()

    def repeat() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        while not ended.wait(interval):
            action()

    thread = threading.Thread(target=repeat, name="baft-replay-wait", daemon=True)
    thread.start()
    try:
        yield ended
    finally:
        ended.set()
        thread.join(JOIN_TIMEOUT)


def _extend_timeouts(undo: ExitStack) -> None:
    """Give `LONG_TIMEOUT` to each process group whose backend allows that."""
    for group in list(torch.distributed.distributed_c10d._world.pg_map):
        for device in group._device_types:
            try:
                backend: Any = group._get_backend(device)
                if (timeout := backend.options._timeout) < LONG_TIMEOUT:
                    _set_timeout(backend, LONG_TIMEOUT)
                    undo.callback(_reset_timeout, backend, timeout)
            except (AttributeError, RuntimeError) as error:
                get_logger("torch").debug("timeout_not_extended", device=device.type, error=repr(error))


def _reset_timeout(backend: Any, timeout: timedelta) -> None:
    if backend.options._timeout == LONG_TIMEOUT:  # the script may have set another one
        _set_timeout(backend, timeout)


def _set_timeout(backend: Any, timeout: timedelta) -> None:
    """PyTorch's nccl2 has only the public method, and older releases have only the private one."""
    setter = getattr(backend, "_set_default_timeout", None) or backend.set_timeout
    setter(timeout)


def _before_first_transfer(action: Callable[[], object]) -> ExitStack:
    """Call `action` before the next send or receive, as of a pipeline stage. Gloo cannot extend their timeout."""
    patches = ExitStack()
    kind = torch.distributed.ProcessGroup

    def hooked(original: Callable[..., Any]) -> Callable[..., Any]:
        def transfer(*args: Any, **kwargs: Any) -> Any:
            patches.close()
            action()
            return original(*args, **kwargs)

        return transfer

    for name in ("send", "recv"):
        patches.callback(setattr, kind, name, vars(kind)[name])  # `getattr` returns a function that no longer binds
        setattr(kind, name, hooked(getattr(kind, name)))
    return patches
