"""Translate object store errors into baftd errors with a location, a cause and a hint.

obstore's own message is never included, because it is long and may contain parts of a signed request.
"""

from __future__ import annotations

import asyncio
import re

from baftd.errors import BaftError, Degraded, NoRoom
from baftd.storage.base.os_errors import StoreRefused
from baftd.storage.objectstore.addressing import STYLE_VARIABLE, is_virtual_hosted
from baftd.storage.objectstore.credentials import find_region

__all__ = [
    "CONDITIONAL_WRITE_HINT",
    "is_abort_denied",
    "is_invalid_range",
    "is_misaddressed",
    "is_missing",
    "is_not_implemented",
    "is_server_response",
    "is_throttled",
    "is_timeout",
    "is_transient",
    "translate_store_error",
]

_CODE = re.compile(r"<Code>([^<]{1,100})</Code>")
_STATUS = re.compile(r"status code: ([0-9]{3} [A-Za-z ]{1,40})")
_NO_BUCKET = re.compile(r"NoSuchBucket|ContainerNotFound|specified bucket does not exist")
_FULL = re.compile(r"StorageFull|QuotaExceeded|InsufficientStorage|507 Insufficient|No space left")
_THROTTLED = re.compile(
    r"status code: (429|503)\b"
    r"|(<Code>|\(code: )(429|503|SlowDown|ServerBusy|OperationTimedOut|Throttling|TooManyRequests|RequestLimitExceeded)"
)
"""S3 answers 503, Google 429 or 503, and Azure 503 or 500 OperationTimedOut. The completion of an upload and a bulk
deletion can carry the code in a response with status 200.
"""
_REDIRECT = re.compile(r"redirect without LOCATION|BareRedirect|status code: 301\b", re.I)
"""S3 answers a request to the wrong region with a 301 that obstore cannot follow."""
_WRONG_REGION = re.compile(
    rf"{_REDIRECT.pattern}|PermanentRedirect|IllegalLocationConstraint|the region '.{{1,40}}' is wrong", re.I
)
_PATH_STYLE_REFUSED = re.compile(r"VirtualHostDomainRequired|SecondLevelDomainForbidden|PathStyleDomainForbidden")
"""The codes of Huawei's OBS, Alibaba's OSS and Tencent's COS."""
_LISTING_TAKEN_FOR_OBJECT = re.compile(r"list-type=2.*<Code>NoSuchKey</Code>", re.DOTALL)
"""A virtual host takes the bucket in the path of a listing for an object's name."""
_NO_KEYS = re.compile(
    r"169\.254\.|/latest/api/token|metadata\.google|MissingAccount|missing.{0,20}credential|InstanceCredential", re.I
)

_AUTH_ERRORS = ("PermissionDeniedError", "UnauthenticatedError")

CONDITIONAL_WRITE_HINT = "Use a store that supports `If-None-Match: *`, or set durable_dir instead of durable_url."
_VIRTUAL_HOST_HINT = (
    f"Set {STYLE_VARIABLE}=true for the daemon and for baftd's commands, and put the bucket in the host name of "
    "durable_endpoint, as in https://BUCKET.HOST."
)
_CREDENTIAL_HINTS = {
    "s3": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or run it where the instance has a role",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS, or run it where the instance has a service account",
    "az": "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY, or run it where the instance has an identity",
}


def is_missing(error: Exception) -> bool:
    """Return whether the error means a missing object, as opposed to a missing bucket."""
    return isinstance(error, FileNotFoundError) and not _NO_BUCKET.search(str(error))


def is_misaddressed(error: Exception) -> bool:
    """Return whether the request has reached no bucket."""
    return any(pattern.search(str(error)) for pattern in (_NO_BUCKET, _PATH_STYLE_REFUSED))


def is_not_implemented(error: Exception) -> bool:
    """Return whether the store lacks a feature that the request uses."""
    return re.search(r"<Code>NotImplemented</Code>|status code: 501\b", str(error)) is not None


def is_abort_denied(error: Exception) -> bool:
    """Return whether a multipart upload has failed and could not be aborted. obstore reports only the latter."""
    return type(error).__name__ in _AUTH_ERRORS and re.search(r"DELETE \S+[?&]uploadId=", str(error)) is not None


def is_invalid_range(error: Exception) -> bool:
    """Return whether the store rejected a range that starts beyond the end of the object."""
    return re.search(r"<Code>InvalidRange</Code>|status code: 416\b", str(error)) is not None


def is_timeout(error: Exception) -> bool:
    """Return whether the request timed out."""
    if isinstance(error, asyncio.TimeoutError):
        return True
    return re.search(r"kind: Timeout|operation timed out|TimedOut", str(error)) is not None


def is_throttled(error: Exception) -> bool:
    """Return whether the store has asked for fewer requests."""
    text = str(error)
    return not isinstance(error, BaftError) and _THROTTLED.search(text) is not None and not _FULL.search(text)


def is_transient(error: Exception) -> bool:
    """Return whether the request may succeed if it is repeated at once, as after a broken connection."""
    text = str(error)
    if isinstance(error, BaftError) or _FULL.search(text):
        return False
    if status := _STATUS.search(text):
        return status[1].startswith(("5", "408"))
    return is_timeout(error) or (type(error).__name__ == "GenericError" and not is_server_response(error))


def is_server_response(error: Exception) -> bool:
    """Return whether the error is a response from the store."""
    return (
        isinstance(error, FileNotFoundError | PermissionError)
        or type(error).__name__ in _AUTH_ERRORS
        or _CODE.search(str(error)) is not None
        or _STATUS.search(str(error)) is not None
        or _REDIRECT.search(str(error)) is not None
    )


def translate_store_error(error: Exception, what: str, url: str) -> BaftError:
    """Convert an obstore error from the operation `what` on the object or prefix `url`."""
    text = str(error).partition("Debug source")[0]
    kind = type(error).__name__
    scheme = url.partition("://")[0]
    failed = f"{what} failed: {url}"
    if _NO_BUCKET.search(text):
        hint = "Create it, or set another durable_url."
        if scheme == "s3" and is_virtual_hosted():
            hint += f" Because {STYLE_VARIABLE} is set, the host name of durable_endpoint must include the bucket."
        return StoreRefused(f"{failed}: the bucket does not exist.", hint=hint)
    if _PATH_STYLE_REFUSED.search(text):
        return StoreRefused(f"{failed}: the store accepts only virtual-hosted requests.", hint=_VIRTUAL_HOST_HINT)
    if _LISTING_TAKEN_FOR_OBJECT.search(text):
        return StoreRefused(f"{failed}: the endpoint already names a bucket.", hint=_VIRTUAL_HOST_HINT)
    if scheme == "s3" and _WRONG_REGION.search(text):
        return StoreRefused(
            f"{failed}: the bucket is not in the region in use, {find_region()}.",
            hint="Set AWS_REGION to the bucket's region in the daemon's environment, and restart the daemon.",
        )
    if _FULL.search(text):
        return NoRoom(f"{failed}: the store is full.", hint="Free space there, or lower durable_keep.")
    if _NO_KEYS.search(text):
        hint = f"Give the daemon's environment {_CREDENTIAL_HINTS[scheme]}." if scheme in _CREDENTIAL_HINTS else ""
        return Degraded(f"{failed}: no credentials were found for the store.", hint=hint)
    code, status = _CODE.search(text), _STATUS.search(text)
    response = code[1] if code else status[1].strip() if status else ""
    if response in ("ExpiredToken", "TokenRefreshRequired"):
        hint = "Renew it in the AWS credentials file. If it came from the environment, restart the daemon."
        return Degraded(f"{failed}: the session token has expired ({response}).", hint=hint)
    if is_abort_denied(error):
        hint = "Check that the credentials may write parts and abort uploads (s3:PutObject, s3:AbortMultipartUpload)."
        return Degraded(f"{failed}: the upload failed, and the store refused to abort it ({response}).", hint=hint)
    if kind in _AUTH_ERRORS or isinstance(error, PermissionError):
        hint = "The credentials need permission to list, read, write and delete under the prefix."
        return StoreRefused(f"{failed}: the store denied access{f' ({response})' if response else ''}.", hint=hint)
    if response:
        return Degraded(f"{failed}: the store returned {response}.", hint="Run `baftd doctor` to test the store.")
    if is_timeout(error):
        return Degraded(f"{failed}: the store is not responding.", hint="Run `baftd doctor` to test the store.")
    if "error sending request" in text or "onnect" in text:
        return Degraded(f"{failed}: the store cannot be reached.", hint="Check the network and durable_endpoint.")
    if isinstance(error, OSError) and error.strerror:
        return Degraded(f"{failed}: {error.strerror}.")
    return Degraded(f"{failed}: {kind}.", hint="Run `baftd doctor` to test the store.")
