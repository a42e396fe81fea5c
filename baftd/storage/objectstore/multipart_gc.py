"""Uploads in parts that nobody will finish, found in an S3 store and removed.

The parts of an upload whose process was killed stay, and cost, without being in any listing of objects. The library for
object stores can neither list nor end the uploads of others, so these two requests are made and signed here (AWS
Signature, version 4). That takes keys that are known (`object_keys.py`); with those of a role a lifecycle rule of the
bucket has to do it.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from urllib.parse import quote, urlsplit
from xml.etree import ElementTree

from baftd.storage.objectstore.credentials import Keys, find_keys, find_region

__all__ = ["LeftUpload", "S3Uploads", "sign"]

_TIMEOUT = 5.0
_EMPTY = hashlib.sha256(b"").hexdigest()


@dataclass(frozen=True)
class LeftUpload:
    """An upload that was begun and not ended."""

    name: str
    """Of the object, relative to the store's prefix."""
    id: str


class S3Uploads:
    """Uploads under way below `url` (s3://). Raises `OSError` where the store refuses or does not answer."""

    def __init__(self, url: str, endpoint: str, keys: Keys, clock: Callable[[], float] = time.time) -> None:
        """`clock`: seconds since 1970, for signatures."""
        bucket, _, prefix = url.removeprefix("s3://").partition("/")
        self._region = find_region()
        server = endpoint or os.environ.get("AWS_ENDPOINT_URL_S3") or os.environ.get("AWS_ENDPOINT_URL") or ""
        self._place = f"{server or f'https://s3.{self._region}.amazonaws.com'}/{bucket}"
        self._prefix = f"{prefix}/" if prefix else ""
        self._keys = keys
        self._clock = clock

    @classmethod
    def of(cls, url: str, endpoint: str) -> S3Uploads | None:
        """None for another kind of store, or without keys."""
        keys = find_keys() if url.startswith("s3://") else None
        return cls(url, endpoint, keys) if keys is not None else None

    def below(self, name: str) -> list[LeftUpload]:
        """Those of objects whose names begin with `name`, at most a thousand."""
        found = []
        for upload in ElementTree.fromstring(self._ask("GET", "", {"uploads": "", "prefix": self._prefix + name})):
            values = {item.tag.rpartition("}")[2]: item.text or "" for item in upload}
            if {"Key", "UploadId"} <= set(values):
                found.append(LeftUpload(values["Key"].removeprefix(self._prefix), values["UploadId"]))
        return found

    def end(self, upload: LeftUpload) -> None:
        """Remove its parts. One that is gone is no matter."""
        try:
            self._ask("DELETE", f"/{self._prefix}{upload.name}", {"uploadId": upload.id})
        except urllib.error.HTTPError as error:
            if error.code != 404:
                raise

    def _ask(self, method: str, path: str, query: Mapping[str, str]) -> bytes:
        address = f"{self._place}{quote(path)}?{_query(query)}"
        moment = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(self._clock()))
        request = urllib.request.Request(address, method=method)
        self._keys = find_keys() or self._keys  # the credentials file may have been rotated
        for name, value in sign(method, address, moment, self._region, self._keys).items():
            request.add_header(name, value)
        with urllib.request.urlopen(request, timeout=_TIMEOUT) as answer:
            found: bytes = answer.read()
        return found


def sign(method: str, address: str, moment: str, region: str, keys: Keys) -> dict[str, str]:
    """Headers of a request without a body to an S3 store. `moment`: as 20261218T170000Z; `address`: its query in order
    and quoted as `_query` does it."""
    parts = urlsplit(address)
    headers = {"host": parts.netloc, "x-amz-content-sha256": _EMPTY, "x-amz-date": moment}
    if keys.token:
        headers["x-amz-security-token"] = keys.token
    names = ";".join(sorted(headers))
    lines = "".join(f"{name}:{headers[name]}\n" for name in sorted(headers))
    asked = "\n".join([method, parts.path, parts.query, lines, names, _EMPTY])
    scope = f"{moment[:8]}/{region}/s3/aws4_request"
    text = f"AWS4-HMAC-SHA256\n{moment}\n{scope}\n{hashlib.sha256(asked.encode()).hexdigest()}"
    key = f"AWS4{keys.secret}".encode()
    for word in scope.split("/"):
        key = hmac.digest(key, word.encode(), "sha256")
    signature = hmac.digest(key, text.encode(), "sha256").hex()
    headers["authorization"] = (
        f"AWS4-HMAC-SHA256 Credential={keys.id}/{scope}, SignedHeaders={names}, Signature={signature}"
    )
    return headers


def _query(query: Mapping[str, str]) -> str:
    return "&".join(f"{quote(name, safe='')}={quote(query[name], safe='')}" for name in sorted(query))
