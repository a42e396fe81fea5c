"""An S3 server for tests: moto's, in a process of its own at a free port. It keeps objects in memory."""

from __future__ import annotations

import itertools
import re
import socket
import subprocess
import sys
import time
import urllib.request
from types import TracebackType

import pytest

from scripts.harness.redis_server import free_port

BUCKET = "checkpoints"
KEYS = {
    "AWS_ACCESS_KEY_ID": "AKIATESTKEY0",
    "AWS_SECRET_ACCESS_KEY": "a-secret-that-nobody-may-see",
    "AWS_REGION": "us-east-1",
}
"""Environment of who may use it."""

_serial = itertools.count(1)


class ObjectServer:
    """One server process, ended by its PID."""

    def __init__(self) -> None:
        pytest.importorskip("moto")
        pytest.importorskip("obstore")
        self.port = free_port()
        self.endpoint = f"http://127.0.0.1:{self.port}"
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> ObjectServer:
        command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(self.port)]
        self._process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        deadline = time.monotonic() + 30
        while True:
            try:
                socket.create_connection(("127.0.0.1", self.port), timeout=1).close()
                break
            except OSError:
                assert self._process.poll() is None, "moto's server ended at once"
                assert time.monotonic() < deadline, "moto's server does not answer within 30 s"
                time.sleep(0.02)
        self.ask("PUT", f"/{BUCKET}")
        self.put(f"s3://{BUCKET}/first", "x", b"")  # the library's threads begin, and stay, before leaks are counted
        return self

    def put(self, url: str, name: str, data: bytes) -> None:
        """An object below `url`, behind the tier's back."""
        import obstore
        from obstore.store import S3Store

        store = S3Store(
            BUCKET,
            prefix=url.removeprefix(f"s3://{BUCKET}/"),
            endpoint=self.endpoint,
            access_key_id="a",
            secret_access_key="b",
            client_options={"allow_http": True},
        )
        obstore.put(store, name, data)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._process is not None
        self._process.terminate()
        try:
            self._process.wait(10)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait(10)

    def fresh_url(self) -> str:
        """A prefix that nothing was written to."""
        return f"s3://{BUCKET}/test-{next(_serial)}/ckpt"

    def ask(self, method: str, path: str) -> bytes:
        """A plain request: moto asks for no signature."""
        request = urllib.request.Request(self.endpoint + path, method=method)
        with urllib.request.urlopen(request, timeout=20) as answer:
            found: bytes = answer.read()
        return found

    def names(self, url: str) -> list[str]:
        """Objects below `url`, relative to it."""
        prefix = url.removeprefix(f"s3://{BUCKET}/")
        text = self.ask("GET", f"/{BUCKET}?list-type=2&prefix={prefix}/").decode()
        return [name.removeprefix(f"{prefix}/") for name in re.findall("<Key>([^<]*)</Key>", text)]

    def uploads(self, url: str) -> int:
        """Interrupted uploads below `url`."""
        text = self.ask("GET", f"/{BUCKET}?uploads").decode()
        prefix = url.removeprefix(f"s3://{BUCKET}/")
        return sum(name.startswith(f"{prefix}/") for name in re.findall("<Key>([^<]*)</Key>", text))
