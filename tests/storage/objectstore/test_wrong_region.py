"""An S3 bucket in a region other than the configured one."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from baftd.cli.doctor.durable_tier import store_advice
from baftd.errors import Degraded
from baftd.storage.objectstore.tier import ObjectTier
from tests.support.images import make_slot

URL = "s3://bucket/prefix"
REPLIES = {
    301: "<Code>PermanentRedirect</Code><Message>The bucket must be addressed using the specified endpoint.</Message>",
    400: "<Code>AuthorizationHeaderMalformed</Code><Message>the region 'us-east-1' is wrong; expecting 'x'</Message>",
}


@pytest.fixture(params=REPLIES)
def endpoint(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[str]:
    class Handler(BaseHTTPRequestHandler):
        def reply(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            body = f"<Error>{REPLIES[request.param]}</Error>".encode()
            self.send_response(request.param)  # like S3, without a Location header
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else body)

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = reply  # noqa: N815

    for name in ("AWS_REGION", "AWS_DEFAULT_REGION"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "none"))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "dummy")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "dummy")
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


def test_a_write_names_the_default_region_and_the_variable(endpoint: str, shm: Path) -> None:
    with pytest.raises(Degraded, match="not in the region in use, us-east-1") as caught:
        make_slot(shm).write(ObjectTier(URL, node="n0", endpoint=endpoint), "gpt")
    assert "AWS_REGION" in caught.value.hint


def test_the_doctor_repeats_the_advice(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_REGION", "eu-west-1")
    with pytest.raises(Degraded, match="not in the region in use, eu-west-1") as caught:
        ObjectTier(URL, node="n0", endpoint=endpoint).jobs()
    assert "AWS_REGION" in store_advice(caught.value, URL)
