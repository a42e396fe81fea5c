"""The handler for `save_signal`, on which a job saves its newest step and continues."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from types import FrameType

__all__ = ["SaveSignal"]


class SaveSignal:
    """Handles one signal, and passes it on to the program's own handler. Create it in the main thread.

    A forked child, such as a data loader worker, keeps the handler so that a signal to the whole process group does not
    kill it. It saves nothing there.
    """

    def __init__(self, number: signal.Signals, save: Callable[[], None], read_wakeup: Callable[[], None]) -> None:
        """Install the handler.

        Args:
            number: The signal.
            save: Called once for each delivery, in any thread. It must not block.
            read_wakeup: Reads Python's wakeup descriptor, and calls `on_wakeup` if that has the signal.
        """
        self.number = number
        self._save = save
        self._read_wakeup = read_wakeup
        self._pid = os.getpid()
        self._handled = False
        self._previous = signal.getsignal(number)
        signal.signal(number, self._handle)

    def on_wakeup(self) -> None:
        """Handle the signal without waiting for the main thread, which may be blocked in a collective."""
        self._handled = True
        self._save()

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() == self._pid:
            self._read_wakeup()
            handled, self._handled = self._handled, False
            if not handled:  # an event loop owns the wakeup descriptor
                self._save()
        if callable(self._previous):
            self._previous(number, frame)

    def uninstall(self) -> None:
        """Restore the previous handler, unless the program has installed another since."""
        if signal.getsignal(self.number) == self._handle:
            signal.signal(self.number, signal.SIG_DFL if self._previous is None else self._previous)
