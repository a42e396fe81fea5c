"""Show the progress of a long command on stderr."""

from __future__ import annotations

import os
import sys
import threading
import time
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING

from baftd.cli.common.render import printable
from baftd.text.display import format_bytes

if TYPE_CHECKING:
    import rich.progress

    from baftd.wire.messages import Progress, ResumeProgress

__all__ = ["ProgressLine"]

PLAIN_INTERVAL = 10.0
"""Seconds between the lines that replace a bar if stderr is not a terminal."""


class ProgressLine:
    """A progress bar on a terminal, which is erased when it is closed. Thread-safe.

    If stderr is not a terminal, there is no bar: a phase with nothing to count, such as a wait, prints one plain line.
    With `logs_amounts`, any other phase prints one now and then.
    """

    def __init__(self, *, silent: bool = False, logs_amounts: bool = False) -> None:
        self._silent = silent
        self._is_terminal = sys.stderr.isatty() and os.environ.get("TERM") not in ("dumb", "unknown")
        self._next_line_at = time.monotonic() + PLAIN_INTERVAL if logs_amounts else inf
        self._lock = threading.Lock()
        self._bar: rich.progress.Progress | None = None
        self._phase: tuple[str, bool] | None = None

    def __call__(self, part: Progress | ResumeProgress) -> None:
        """Show a progress message from the daemon."""
        from baftd.wire.messages import Progress

        if isinstance(part, Progress):
            self.show(part.what, part.done, part.total, unit=part.unit)

    def show(self, what: str, done: int, total: int, *, unit: str = "") -> None:
        """Show the progress of phase `what`. A `total` of 0 means that it is unknown. `unit` is "bytes" or ""."""
        if self._silent:
            return
        with self._lock:
            phase = (what, total > 0)
            is_new, self._phase = phase != self._phase, phase
            if not self._is_terminal:
                if is_new and not total:
                    print(printable(what), file=sys.stderr, flush=True)
                elif total and time.monotonic() >= self._next_line_at:
                    self._next_line_at = time.monotonic() + PLAIN_INTERVAL
                    line = f"{printable(what)}: {done / total:.0%} {_amount(done, total, unit)}"
                    print(line.rstrip(), file=sys.stderr, flush=True)
                return
            if self._bar is None or is_new:
                self._stop()
                self._bar = _create_bar(is_counted=total > 0)
                self._bar.add_task(
                    printable(what), total=total or None, completed=done, amount=_amount(done, total, unit)
                )
                self._bar.start()
                self._bar.console.show_cursor(True)  # a command that is killed must not leave it hidden
            else:
                task = self._bar.tasks[0]
                done = max(done, int(task.completed)) if total == task.total else done  # threads report out of order
                amount = _amount(done, total, unit, task.speed)
                self._bar.update(task.id, total=total or None, completed=done, amount=amount)

    def show_waiting(self) -> None:
        """Show that the daemon is slow to reply."""
        self.show("waiting for the daemon", 0, 0)

    def close(self) -> None:
        """Erase the bar."""
        with self._lock:
            self._stop()

    def _stop(self) -> None:
        if self._bar is not None:
            with suppress(OSError):  # After a hangup, the terminal is gone.
                self._bar.stop()
            self._bar = None


def _amount(done: int, total: int, unit: str, rate: float | None = None) -> str:
    if unit != "bytes":
        return ""
    return f"{format_bytes(done)} / {format_bytes(total)}" + (f", {format_bytes(rate)}/s" if rate else "")


def _create_bar(*, is_counted: bool) -> rich.progress.Progress:
    from rich import progress
    from rich.console import Console
    from rich.table import Column

    columns: list[progress.ProgressColumn]
    if is_counted:
        columns = [
            progress.TextColumn("{task.description}", markup=False),
            progress.BarColumn(bar_width=24),
            progress.TaskProgressColumn(),
            progress.TextColumn("{task.fields[amount]}"),
            progress.TimeRemainingColumn(compact=True),
        ]
    else:
        text = progress.TextColumn("{task.description}", markup=False, table_column=Column())  # wraps
        columns = [progress.SpinnerColumn("line"), text, progress.TimeElapsedColumn()]
    return progress.Progress(*columns, console=Console(stderr=True), transient=True, redirect_stdout=False)
