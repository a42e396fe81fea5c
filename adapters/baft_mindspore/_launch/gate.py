"""Copy windows and the staging barrier inside a compiled step."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Sequence
from threading import get_ident

from baft_client.device.runtime import ComputeStream, DeviceRuntime, Event, Stream
from baft_client.session import Session
from baft_client.source import Source
from baft_mindspore._launch.native import Report, Watcher
from baftd.errors import Degraded
from baftd.scheduling.events import EventKind
from baftd.telemetry import get_logger

__all__ = ["LaunchAwareStream", "LaunchGate", "in_launch_callback"]

WINDOW_SOURCE = "launch_callback"
SILENT_SNAPSHOTS = 3
"""Number of blocking snapshots after which a callback that has seen no kernel is reported."""

_compute_streams: dict[int, int | None] = {}
"""The compute stream of each thread that is inside a callback."""


def in_launch_callback() -> bool:
    """Return True inside a callback, where any call of MindSpore would wait for the launch and deadlock."""
    return get_ident() in _compute_streams


class LaunchAwareStream:
    """Implements `ComputeStream` with the graph's stream inside a callback, and with `outside` elsewhere."""

    def __init__(self, outside: ComputeStream) -> None:
        self._outside = outside

    def stream(self) -> Stream | None:
        """See `ComputeStream`."""
        return _compute_streams[get_ident()] if in_launch_callback() else self._outside.stream()

    def synchronize(self) -> None:
        """See `ComputeStream`."""
        if in_launch_callback():
            raise Degraded("MindSpore cannot synchronize the device while it launches a graph.")
        self._outside.synchronize()

    def is_capturing(self) -> bool:
        """See `ComputeStream`. MindSpore captures only inference graphs, which write no trained state."""
        return not in_launch_callback() and self._outside.is_capturing()


class LaunchGate:
    """Opens a window at each wait for another stage, and runs the barrier before the first write to stable state."""

    def __init__(
        self,
        library: ctypes.CDLL,
        session: Session,
        barrier: Callable[[], None],
        runtime: DeviceRuntime | None = None,
    ) -> None:
        """Create a gate that does nothing until it is armed.

        Args:
            library: The installed launch callback.
            session: The session whose windows to open.
            barrier: Runs the staging barrier. It is called in MindSpore's launch thread, at most once per `arm`.
            runtime: The runtime of the device that the graph runs on, or None on the CPU.
        """
        self._session = session
        self._barrier = barrier
        self._runtime = runtime
        self._log = get_logger("mindspore").bind(job=session.job, rank=session.rank)
        self._watcher = Watcher(library, self._handle)
        self._watched: list[tuple[int, int]] = []
        self._fired = False
        self._wait_began = 0
        self._event: Event | None = None
        self._kernels = 0
        self._silent_snapshots = 0

    def watch(self, sources: Sequence[Source]) -> None:
        """Guard the stable sources. `identity` has the parameter's address even if `address` is that of a copy."""
        regions = [
            (source.identity[0], source.entry.nbytes)
            for source in sources
            if source.identity and source.entry.kind == "stable"
        ]
        if regions != self._watched:
            self._watcher.watch(regions)
            self._watched = regions

    def arm(self, *, windows: bool) -> None:
        """Fire before the next write. With `windows`, also open copy windows until then."""
        self._fired = False
        self._kernels = self._watcher.arm(waits=windows)

    def record_blocked(self) -> None:
        """Record a snapshot that blocked because no gate is trusted, and warn if MindSpore never runs the callback."""
        self._silent_snapshots += not self._kernels
        if self._silent_snapshots == SILENT_SNAPSHOTS and not self._kernels:
            self._log.warning(
                "no_launch_callback", why="MindSpore has not called it for any kernel",
                note="training waits while each snapshot is copied",
                hint="Import baft_mindspore before any graph is compiled, use jit_level O0 or O1, "
                "and allow at least 2 threads with mindspore.runtime.dispatch_threads_num().",
            )  # fmt: skip

    def close(self) -> None:
        """Stop the callbacks."""
        self._watcher.close()
        self._session.windows.unregister(WINDOW_SOURCE)
        event, self._event = self._event, None
        if event is not None and self._runtime is not None:
            try:
                with self._runtime.current():
                    self._runtime.destroy_event(event)
            except Degraded as error:
                self._log.warning("not_released", why=str(error))

    def _handle(self, report: int, compute_stream: int | None, kernel_stream: int | None) -> None:
        """Handle one report. MindSpore launches the kernel when this returns, so no error may escape."""
        session = self._session
        _compute_streams[get_ident()] = compute_stream
        try:
            if report == Report.WAIT_BEGIN:
                session.windows.register(WINDOW_SOURCE)
                session.windows.hides_waits = True  # Only receives are reported, and no collectives.
                self._wait_began = session.windows.enter(EventKind.WAIT_RECV)
            elif report == Report.WAIT_END:
                session.windows.waited(EventKind.WAIT_RECV, self._wait_began)
            else:
                if not self._fired:
                    self._fired = True
                    self._barrier()
                if kernel_stream is not None and kernel_stream != compute_stream:
                    self._order(kernel_stream, compute_stream)
                if report == Report.FAILURE:
                    session.clock_windows.distrust("the launch callback could not inspect a kernel")
        except BaseException as error:  # noqa: BLE001 - reported as a skipped snapshot
            session.clock_windows.gate_failed(error)
        finally:
            del _compute_streams[get_ident()]

    def _order(self, stream: int, compute_stream: int | None) -> None:
        """Extend the barrier, which holds back only the compute stream, to another stream that writes the state."""
        runtime = self._runtime
        if runtime is None or compute_stream is None:
            return  # the barrier had no stream, so the host has waited
        try:
            with runtime.current():
                if self._event is None:
                    self._event = runtime.create_event()
                runtime.record(self._event, compute_stream)
                runtime.wait(stream, self._event)
        except Degraded:
            self._session.wait_for_copies()
            raise
