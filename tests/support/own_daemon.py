"""A daemon in a thread of the test process, so that the test can replace its dependencies."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor

from baftd.daemon.service import Service, ServiceHooks
from baftd.settings import Settings
from scripts.harness.daemon import wait_until

__all__ = ["own_daemon"]


@contextlib.contextmanager
def own_daemon(
    settings: Settings, seams: ServiceHooks, *, release: Callable[[], None] = lambda: None
) -> Iterator[tuple[Service, Future[None]]]:
    """Yield the service and a future that completes when it exits.

    On exit, call `release` to unblock operations that the test is holding, then force the daemon to stop.
    """
    service = Service(settings, seams)
    with ThreadPoolExecutor(1) as pool:
        ended = pool.submit(lambda: asyncio.run(service.serve()))
        try:
            wait_until(lambda: ended.done() or settings.socket.exists(), "the daemon starts")
            yield service, ended
        finally:
            release()
            if not ended.done():
                with contextlib.suppress(RuntimeError):  # its loop has just closed
                    service.context.call_in_loop(lambda: service.stop(force=True))
            ended.result(20)
