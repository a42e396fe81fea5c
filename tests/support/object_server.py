"""Object store servers for tests, each in its own process on loopback with dummy keys.

Moto is the default. `--object-server` selects SeaweedFS (`weed`) or Azurite (`azurite-blob`), which must be on PATH.
"""

from __future__ import annotations

import base64
import hmac
import itertools
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import ExitStack
from email.utils import formatdate
from pathlib import Path

import pytest

from baftd.storage.objectstore.credentials import AccessKeys
from baftd.storage.objectstore.multipart_gc import sign
from scripts.harness.redis_server import free_port
from tests.support.fakes.faulty_proxy import BadWire

BUCKET = "checkpoints"
KEYS = {
    "AWS_ACCESS_KEY_ID": "AKIATESTKEY0",
    "AWS_SECRET_ACCESS_KEY": "a-secret-that-nobody-may-see",
    "AWS_REGION": "us-east-1",
}
"""The environment of an S3 client."""

_serial = itertools.count(1)


class ObjectServer:
    """Moto's S3 server, which keeps objects in memory and checks no signatures. Base class of the other servers."""

    scheme = "s3"
    path = ""
    """The part of the endpoint after the port."""
    keys = KEYS
    keeps_connections = False
    """Whether a client's connections stay open after a request."""

    def __init__(self) -> None:
        pytest.importorskip("moto")
        pytest.importorskip("obstore")
        self.port = free_port()
        self.endpoint = f"http://127.0.0.1:{self.port}{self.path}"

    def __enter__(self) -> ObjectServer:
        with ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="baftd-objects-")))
            command, environment = self._command(directory)
            with open(directory / "log", "wb") as log:
                process = subprocess.Popen(
                    command,
                    env=os.environ | environment,
                    cwd=directory,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )
            stack.callback(process.wait, 10)
            stack.callback(process.kill)
            deadline = time.monotonic() + 60
            while True:
                try:
                    self._create_bucket()
                    break
                except OSError as error:
                    if process.poll() is not None or time.monotonic() > deadline:
                        pytest.fail(f"{command[0]} did not start: {error}\n{(directory / 'log').read_text()}")
                    time.sleep(0.05)
            # A new SeaweedFS takes 20 s for its second write. This also starts obstore's threads, which never end,
            # before leaks are counted.
            for name in ("first", "second"):
                self.store(self.fresh_url()).put(name, b"x", mode="create")
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, *error: object) -> None:
        self._cleanup.close()

    def _command(self, directory: Path) -> tuple[list[str], dict[str, str]]:
        """Return the server's command and its additional environment."""
        return [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(self.port)], {}

    def _create_bucket(self) -> None:
        self._request("PUT", f"/{BUCKET}")

    def _request(self, method: str, path: str) -> bytes:
        url, now = self.endpoint + path, time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        keys = AccessKeys(KEYS["AWS_ACCESS_KEY_ID"], KEYS["AWS_SECRET_ACCESS_KEY"])
        request = urllib.request.Request(url, method=method, headers=sign(method, url, now, KEYS["AWS_REGION"], keys))
        with urllib.request.urlopen(request, timeout=20) as response:
            return response.read()

    def store(self, url: str):
        """Return an obstore client for `url`."""
        from obstore.store import from_url

        provider = "AZURE" if url.startswith("az://") else "AWS"
        keys = {name.lower(): value for name, value in self.keys.items() if name.startswith(provider)}
        return from_url(url, endpoint=self.endpoint, client_options={"allow_http": True}, **keys)

    def fresh_url(self) -> str:
        """Return a prefix that nothing was written to."""
        return f"{self.scheme}://{BUCKET}/test-{next(_serial)}/ckpt"

    def proxy(self) -> BadWire:
        """Return a proxy for this server that injects faults."""
        return BadWire(self.port, path=self.path)

    def put(self, url: str, name: str, data: bytes) -> None:
        """Write an object below `url`, bypassing the tier."""
        self.store(url).put(name, data)

    def names(self, url: str) -> list[str]:
        """Return the objects below `url`, relative to it."""
        return sorted(found["path"] for found in self.store(url).list().collect())

    def uploads(self, url: str) -> int:
        """Return the number of unfinished multipart uploads below `url`."""
        text = self._request("GET", f"/{BUCKET}?uploads=").decode()
        return text.count(f"<Key>{url.removeprefix(f's3://{BUCKET}/')}/")


def _program(name: str) -> str:
    return shutil.which(name) or pytest.fail(f"{name} is not on PATH", pytrace=False)


class SeaweedServer(ObjectServer):
    """The S3 gateway of SeaweedFS, which checks signatures."""

    keeps_connections = True

    def _command(self, directory: Path) -> tuple[list[str], dict[str, str]]:
        credentials = {"accessKey": KEYS["AWS_ACCESS_KEY_ID"], "secretKey": KEYS["AWS_SECRET_ACCESS_KEY"]}
        identity = {"name": "test", "credentials": [credentials], "actions": ["Admin", "Read", "List", "Write"]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        listeners = [f"{part}.port{kind}" for part in ("master", "volume", "filer") for kind in ("", ".grpc")]
        return [
            _program("weed"), "server", "-s3", "-ip=127.0.0.1", f"-dir={directory}", "-s3.config=s3.json",
            "-master.telemetry=false", "-master.volumeSizeLimitMB=1024", "-volume.max=32", "-s3.port.iceberg=0",
            "-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock", f"-s3.port={self.port}",
            *(f"-{name}={free_port()}" for name in (*listeners, "s3.port.grpc")),
        ], {}  # fmt: skip


class AzuriteServer(ObjectServer):
    """Microsoft's emulator of Azure Blob Storage."""

    scheme = "az"
    path = "/account"
    keeps_connections = True
    _secret = b"a-secret-that-nobody-may-see"
    # The S3 keys stay, so that a test of an s3:// URL never looks for an instance role.
    keys = KEYS | {
        "AZURE_STORAGE_ACCOUNT_NAME": "account",
        "AZURE_STORAGE_ACCOUNT_KEY": base64.b64encode(_secret).decode(),
    }

    def _command(self, directory: Path) -> tuple[list[str], dict[str, str]]:
        return [
            _program("azurite-blob"), "--blobHost", "127.0.0.1", "--blobPort", str(self.port), "--silent",
            "--inMemoryPersistence", "--disableTelemetry",
        ], {"AZURITE_ACCOUNTS": f"account:{self.keys['AZURE_STORAGE_ACCOUNT_KEY']}"}  # fmt: skip

    def _create_bucket(self) -> None:
        headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
        fields = "".join(f"{name}:{value}\n" for name, value in headers.items())
        text = "PUT" + "\n" * 12 + f"{fields}/account/account/{BUCKET}\nrestype:container"  # no standard headers
        signature = base64.b64encode(hmac.digest(self._secret, text.encode(), "sha256")).decode()
        headers["authorization"] = f"SharedKey account:{signature}"
        request = urllib.request.Request(f"{self.endpoint}/{BUCKET}?restype=container", method="PUT", headers=headers)
        urllib.request.urlopen(request, timeout=20).close()

    def uploads(self, url: str) -> int:
        pytest.skip("Azure has no multipart uploads to abort: it expires uncommitted blocks by itself")


SERVERS = {"moto": ObjectServer, "seaweedfs": SeaweedServer, "azurite": AzuriteServer}
