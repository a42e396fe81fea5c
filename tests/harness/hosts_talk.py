"""The program that simulated hosts run in the network tests: a TCP server, a TCP client or a clock reporter."""

from __future__ import annotations

import contextlib
import socket
import sys
import time

PORT = 9000


def main() -> int:
    """Run `serve ADDRESS`, `ask ADDRESS SECONDS BYTES` (exit code 1 on timeout) or `clocks`."""
    what, *arguments = sys.argv[1:]
    if what == "clocks":
        print(time.time(), time.monotonic(), flush=True)
        return 0
    if what == "serve":
        with socket.create_server((arguments[0], PORT)) as server:
            print("serves", flush=True)
            while True:
                connection, _ = server.accept()
                with connection, contextlib.suppress(ConnectionError):  # a client that timed out has left
                    connection.sendall(b"x" * int(connection.recv(64)))
    try:
        deadline = time.monotonic() + float(arguments[1])
        with socket.create_connection((arguments[0], PORT), timeout=float(arguments[1])) as connection:
            wanted = int(arguments[2])
            connection.sendall(str(wanted).encode())
            while wanted and time.monotonic() < deadline:
                wanted -= len(connection.recv(1 << 16))
    except TimeoutError:
        return 1
    return 1 if wanted else 0
