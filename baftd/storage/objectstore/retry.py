"""Repeat the requests that an object store throttles, and those that fail for a moment.

obstore's own retries cannot be observed, and treat a full or unreachable store like a throttled one. They are therefore
used only within a multipart upload or a long listing, whose requests cannot be repeated one by one from outside.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import TypeVar

from baftd.storage.base.throttling import StoreThrottled, Waiter
from baftd.storage.objectstore.errors import is_throttled, is_transient

T = TypeVar("T")

FIRST_DELAY = 0.5
MAX_DELAY = 10.0
"""The longest pause in seconds. A scheduler's grace period can be as short as 30 s."""
LONG_RETRY_TIMEOUT = 240.0
"""Seconds for which obstore repeats a request. It does not sign again, and credentials may last only 5 minutes."""
TRANSIENT_RETRIES = 5
TRANSIENT_DELAY = 0.4
"""The longest pause after a failure that is not throttling."""
CHECK_INTERVAL = 0.25
"""Seconds between the checks whether to keep waiting."""
SILENCE = 2.0
"""Seconds without progress after which obstore is taken to be backing off."""

_jitter = random.SystemRandom()  # Nodes must differ even if their processes are seeded alike.


def backoff_delays() -> Iterator[float]:
    """Yield random pauses below a ceiling that doubles, so that nodes that began together drift apart."""
    ceiling = FIRST_DELAY
    while True:
        yield _jitter.uniform(ceiling / 4, ceiling)
        ceiling = min(2 * ceiling, MAX_DELAY)


@dataclass(frozen=True)
class WaitPolicy:
    """How a call waits for a throttled store."""

    limit: float
    """Seconds without an accepted request after which it fails."""
    waiters: tuple[Waiter, ...] = ()


class Retrier:
    """Sends the requests of one call, which may be concurrent. `subject` begins its error message.

    Attributes:
        responsive_at: When the store last accepted a request, or was being waited for because it throttled one.
        was_throttled: Whether it has throttled any request of this call.
    """

    def __init__(self, subject: str, policy: WaitPolicy, clock: Callable[[], float]) -> None:
        self._subject = subject
        self._policy = policy
        self._clock = clock
        self._accepted_at = self.responsive_at = clock()
        self.was_throttled = False
        self._watched_tries = 0

    def record_progress(self, *, is_repeated: bool = False) -> None:
        """Record that the store has accepted a request, which restarts the limit.

        Work that an earlier try had already done counts only in the first repetition, so that the call always ends.
        """
        self.responsive_at = self._clock()
        if not is_repeated or self._watched_tries <= 1:
            self._accepted_at = self.responsive_at

    async def send(
        self,
        request: Callable[[], Awaitable[T]],
        *,
        transient_retries: int = TRANSIENT_RETRIES,
        should_back_off: Callable[[Exception], bool] = is_throttled,
    ) -> T:
        """Await `request()` until it succeeds. Raise `StoreThrottled`, a waiter's error, or that of the last try."""
        delays = backoff_delays()
        failures = 0
        while True:
            try:
                result = await request()
            except Exception as error:  # obstore's exceptions have no common base class
                if should_back_off(error):
                    failures = 0
                    await self._back_off(next(delays))
                elif is_transient(error) and failures < transient_retries:
                    failures += 1
                    await asyncio.sleep(_jitter.uniform(TRANSIENT_DELAY / 4, TRANSIENT_DELAY))
                else:
                    raise
            else:
                self.record_progress()
                return result

    async def watch(self, work: Awaitable[T]) -> T:
        """Await `work`, in which obstore backs off by itself, and apply the policy whenever it makes no progress."""
        self._watched_tries += 1
        task = asyncio.ensure_future(work)
        try:
            while not task.done():
                if self._clock() - self._accepted_at >= SILENCE:
                    self._check()
                await asyncio.wait({task}, timeout=CHECK_INTERVAL)
            return task.result()
        finally:
            task.cancel()

    async def _back_off(self, seconds: float) -> None:
        self.was_throttled = True
        until = self._clock() + seconds
        self._check()
        while (remaining := until - self._clock()) > 0:
            await asyncio.sleep(min(remaining, CHECK_INTERVAL))
            self._check()

    def _check(self) -> None:
        self.responsive_at = self._clock()
        waited = self.responsive_at - self._accepted_at
        if waited >= self._policy.limit:
            raise StoreThrottled(
                f"{self._subject}: the store has throttled the requests for {waited:.0f} s.",
                hint="Try again later. If this recurs, check the store's health and its request limits.",
            )
        for waiter in self._policy.waiters:
            waiter(waited)
