"""The process that passes the output of `baftd run` and its command on. See `baftd.run.relay`.

It is run as a script without `site`, so it imports only the standard library.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import mmap
import os
import re
import select
import signal
import stat
import sys
import termios
import time

__all__ = ["RING_BYTES", "Ring", "copy_window_size", "relay"]

RING_BYTES = 1 << 19
_HEADER_BYTES = 16
_CAPACITY = RING_BYTES - _HEADER_BYTES
_WRITTEN, _IS_BUSY = range(2)
_STAMP = re.compile(rb"\0(\d+\.\d+)\x01")
_READ_BYTES = 1 << 16
_RESIZE_INTERVAL = 0.1


class Ring:
    """The latest output with its times, in a file of `RING_BYTES` that one process writes and another reads."""

    def __init__(self, descriptor: int) -> None:
        self._map = mmap.mmap(descriptor, RING_BYTES)
        self._words = memoryview(self._map)[:_HEADER_BYTES].cast("Q")

    @property
    def is_busy(self) -> bool:
        """Whether the relay may have taken output that it has not passed on yet."""
        return bool(self._words[_IS_BUSY])

    @is_busy.setter
    def is_busy(self, value: bool) -> None:
        self._words[_IS_BUSY] = value

    def append(self, at: float, data: bytes) -> None:
        """Add output, in place of the oldest."""
        record = b"\0%.6f\x01" % at + data.replace(b"\0", b"")
        start = _HEADER_BYTES + self._words[_WRITTEN] % _CAPACITY
        head, rest = record[: RING_BYTES - start], record[RING_BYTES - start :]
        self._map[start : start + len(head)] = head
        self._map[_HEADER_BYTES : _HEADER_BYTES + len(rest)] = rest
        self._words[_WRITTEN] += len(record)

    def read(self) -> list[tuple[float, bytes]]:
        """Return what was appended, oldest first."""
        written = self._words[_WRITTEN]
        data = self._map[_HEADER_BYTES:]
        end = written % _CAPACITY
        data = data[end:] + data[:end] if written >= _CAPACITY else data[:end]
        _, *parts = _STAMP.split(data)
        return list(zip(map(float, parts[::2]), parts[1::2], strict=True))

    def close(self) -> None:
        """Unmap the file."""
        self._words.release()
        self._map.close()


def copy_window_size(terminal: int, pseudo_terminal: int) -> None:
    """Give a pseudo-terminal the size of a terminal."""
    with contextlib.suppress(OSError):  # the terminal has hung up
        fcntl.ioctl(pseudo_terminal, termios.TIOCSWINSZ, fcntl.ioctl(terminal, termios.TIOCGWINSZ, bytes(8)))


def relay(source: int, destination: int, ring: Ring) -> None:
    """Copy `source` to `destination` and `ring`, until the last writer or the destination's reader has gone."""
    is_terminal = os.isatty(destination)
    is_pipe = stat.S_ISFIFO(os.fstat(destination).st_mode)
    while True:
        is_readable = select.select([source], [], [], _RESIZE_INTERVAL if is_terminal else None)[0]
        if is_terminal:  # SIGWINCH goes only to the terminal's foreground group
            copy_window_size(destination, source)
        if not is_readable:
            continue
        ring.is_busy = True
        try:
            if not (data := _read(source)):
                return
            ring.append(time.monotonic(), data)
            _write(destination, data, select.PIPE_BUF if is_pipe else len(data))
        except ConnectionError:
            return
        finally:
            ring.is_busy = False


def _read(source: int) -> bytes:
    try:
        return os.read(source, _READ_BYTES)
    except OSError as error:
        if error.errno != errno.EIO:  # which is how a pseudo-terminal ends
            raise
        return b""


def _write(destination: int, data: bytes, atomic_bytes: int) -> None:
    """Write whole lines, so that they do not mix with those of the destination's other writers."""
    while data:
        end = len(data)
        if end > atomic_bytes:
            end = data.rfind(b"\n", 0, atomic_bytes) + 1 or atomic_bytes
        try:
            data = data[os.write(destination, data[:end]) :]
        except BlockingIOError:  # another writer has made it non-blocking
            select.select([], [destination], [])
        except ConnectionError:
            raise
        except OSError:  # a full disk or a closed terminal: there is nowhere to report it, and the disk may recover
            return


if __name__ == "__main__":
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    relay(0, 1, Ring(int(sys.argv[1])))
