"""A daemon in a thread of the test process, so that the test can replace its dependencies."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from baftd.daemon.service import Service, ServiceHooks
from baftd.settings import Settings
from scripts.harness.daemon import wait_until

__all__ = ["own_daemon"]


def _is_listening(path: Path) -> bool:
    """The socket's file appears a moment before it accepts connections."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.setblocking(False)
        return probe.connect_ex(str(path)) == 0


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
            wait_until(lambda: ended.done() or _is_listening(settings.socket), "the daemon starts")
            yield service, ended
        finally:
            release()
            wait_until(lambda: ended.done() or hasattr(service, "context"), "the daemon can be stopped")
            if not ended.done():
                with contextlib.suppress(RuntimeError):  # its loop has just closed
                    service.context.call_in_loop(lambda: service.stop(force=True))
            ended.result(20)
