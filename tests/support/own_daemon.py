"""A daemon in a thread of the test, which can replace what it stands on."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor

from baftd.daemon.service import Seams, Service
from baftd.settings import Settings
from scripts.harness.daemon import wait_until

__all__ = ["own_daemon"]


@contextlib.contextmanager
def own_daemon(
    settings: Settings, seams: Seams, *, release: Callable[[], None] = lambda: None
) -> Iterator[tuple[Service, Future[None]]]:
    """The daemon, and what is done when it has ended. At the end it gives up what it writes; `release` is called before
    that, to let go of operations that the test holds back."""
    service = Service(settings, seams)
    with ThreadPoolExecutor(1) as pool:
        ended = pool.submit(lambda: asyncio.run(service.serve()))
        try:
            wait_until(lambda: ended.done() or settings.socket.exists(), "the daemon begins")
            yield service, ended
        finally:
            release()
            if not ended.done():
                with contextlib.suppress(RuntimeError):  # its loop ends just now
                    service.context.loop_call(lambda: service.stop(force=True))
            ended.result(20)
