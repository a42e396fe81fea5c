"""Run a program on a pseudo-terminal."""

from __future__ import annotations

import errno
import fcntl
import os
import pty
import select
import struct
import subprocess
import termios
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

TIMEOUT = 100.0


class Terminal:
    """The user's side of a terminal. `output` is everything that has been read, with its escape sequences."""

    def __init__(self, fd: int, process: subprocess.Popen[bytes]) -> None:
        self.process = process
        self._fd = fd
        self._data = b""

    @property
    def output(self) -> str:
        return self._data.decode(errors="replace")

    def type(self, text: str) -> None:
        os.write(self._fd, text.encode())

    def read_until(self, text: str | None = None) -> None:
        """Read until `text` has appeared, or with None until the program has exited."""
        deadline = time.monotonic() + TIMEOUT
        while text is None or text not in self.output:
            assert select.select([self._fd], [], [], max(0, deadline - time.monotonic()))[0], self.output
            try:
                self._data += os.read(self._fd, 1 << 16)
            except OSError as error:
                assert (error.errno, text) == (errno.EIO, None), self.output  # noqa: PT017
                self.process.wait(TIMEOUT)
                return


@contextmanager
def on_terminal(command: Sequence[str], env: Mapping[str, str], cwd: Path, columns: int = 100) -> Iterator[Terminal]:
    """Start `command` in a new session whose controlling terminal is a new pseudo-terminal."""
    master, slave = pty.openpty()
    try:
        fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 40, columns, 0, 0))
        try:
            process = subprocess.Popen(
                ["setsid", "--ctty", *command],
                env={**env, "TERM": "xterm", "COLUMNS": str(columns)}, cwd=cwd, stdin=slave, stdout=slave, stderr=slave,
            )  # fmt: skip
        finally:
            os.close(slave)
        with process:
            try:
                yield Terminal(master, process)
            finally:
                process.kill()
    finally:
        os.close(master)
