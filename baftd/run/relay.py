"""Keep the latest output of this node, because a native abort leaves nothing but what it has printed.

Nothing can be read back from a pipe or a terminal, and other nodes may write to the same file. A hook in the trainer
would see only some of the ways to print. So `baftd run` replaces its own stderr, which all its processes inherit:

    baftd run, launcher, trainers -> pipe or pseudo-terminal -> relay process -> the original stderr

- The order stays, because all of them share one channel. It includes stdout if that has the same destination.
- The relay is a process in its own session that blocks all signals. It continues while `baftd run` is stopped or dead,
  and ends with the last writer. If it is killed, a thread of `baftd run` takes over.
- A writer waits only while the destination does, and gets EPIPE once the destination's reader has gone.
- A terminal is replaced by a pseudo-terminal of the same size, and a file by a pipe. Stdin, the controlling terminal
  and the process group stay the same, and with them debuggers, Ctrl-C and Ctrl-Z.

A pager or a curses program takes the keyboard through its output, which a pseudo-terminal does not allow. The terminal
of an interactive run is therefore left alone, unless the run can evict a node. Its user sees the abort anyway.
"""

from __future__ import annotations

import os
import select
import subprocess
import sys
import termios
import threading
import time
from collections.abc import Callable

from baftd.run import relay_process
from baftd.run.relay_process import RING_BYTES, Ring
from baftd.system import syscalls

__all__ = ["OutputRelay"]

STDIN, STDOUT, STDERR = range(3)
READ_TIMEOUT = 0.5
CLOSE_TIMEOUT = 10.0
"""Seconds for which a slow destination may delay a diagnosis, and the exit. The relay then goes on by itself."""
EXIT_TIMEOUT = 0.5
"""Seconds to wait for the relay, which stays for as long as a leftover process can print."""
_POLL_INTERVAL = 0.002


class OutputRelay:
    """Relays this process's stderr from `start` to `close`."""

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._originals: dict[int, int] = {}
        """A copy of each replaced descriptor."""

    def start(self, report: Callable[[str], None], *, can_evict: bool) -> None:
        """Replace stderr. Call this before starting the processes that are to inherit it."""
        if os.isatty(STDIN) and os.isatty(STDERR) and not can_evict:
            return
        try:
            self._start()
        except (OSError, termios.error) as error:
            report(f"warning: what a trainer prints as it aborts cannot be read: {error}")

    def _start(self) -> None:
        streams = [stream for stream in (STDOUT, STDERR) if os.path.sameopenfile(stream, STDERR)]
        self._source, inlet = _open_terminal() if os.isatty(STDERR) else os.pipe()
        with open(inlet, "wb"), open(syscalls.memfd_create("output"), "wb") as file:
            file.truncate(RING_BYTES)
            self._ring = Ring(file.fileno())
            process = subprocess.Popen(
                [sys.executable, "-I", "-S", relay_process.__file__, str(file.fileno())],
                stdin=self._source, stdout=STDERR, pass_fds=[file.fileno()], cwd="/", start_new_session=True,
            )  # fmt: skip
            self._originals = {stream: os.dup(stream) for stream in streams}
            self._thread = threading.Thread(target=self._stand_by, args=(process,), name="baftd-relay", daemon=True)
            self._thread.start()
            for stream in streams:
                os.dup2(inlet, stream)

    def _stand_by(self, process: subprocess.Popen[bytes]) -> None:
        process.wait()
        relay_process.relay(self._source, self._originals[STDERR], self._ring)  # it ends too, unless that was a kill
        with open(os.devnull, "rb") as nothing:  # this closes the channel, and keeps its number valid
            os.dup2(nothing.fileno(), self._source, inheritable=False)

    def read(self) -> list[tuple[float, bytes]]:
        """Return the latest output, oldest first. Each piece has the `time.monotonic()` of its arrival."""
        if self._thread is None:
            return []
        self._drain(self._thread, READ_TIMEOUT)
        return self._ring.read()

    def _drain(self, thread: threading.Thread, timeout: float) -> None:
        """Wait until all output so far has been passed on."""
        deadline = time.monotonic() + timeout
        while thread.is_alive() and time.monotonic() < deadline:
            if not select.select([self._source], [], [], 0)[0] and not self._ring.is_busy:
                return
            time.sleep(_POLL_INTERVAL)

    def close(self) -> None:
        """Restore the streams, and wait until the output is complete."""
        thread, self._thread = self._thread, None
        if thread is None:
            return
        for stream, original in self._originals.items():
            os.dup2(original, stream)
        self._drain(thread, CLOSE_TIMEOUT)
        thread.join(EXIT_TIMEOUT)
        if not thread.is_alive():
            self._ring.close()
            for descriptor in (self._source, *self._originals.values()):
                os.close(descriptor)


def _open_terminal() -> tuple[int, int]:
    """Return both ends of a pseudo-terminal that looks like stderr, and leaves the newlines to it."""
    attributes = termios.tcgetattr(STDERR)
    attributes[1] &= ~termios.OPOST
    master, slave = os.openpty()
    termios.tcsetattr(slave, termios.TCSANOW, attributes)
    relay_process.copy_window_size(STDERR, master)
    return master, slave
