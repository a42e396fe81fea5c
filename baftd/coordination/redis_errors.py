"""Describe why a connection to Redis or to a Sentinel failed."""

from __future__ import annotations

import os
import ssl

__all__ = ["ServerUnusable", "describe_error"]


class ServerUnusable(ConnectionError):
    """A connection attempt failed for a known reason, for which there is specific advice."""

    def __init__(self, why: str, *, hint: str, misconfigured: bool = False) -> None:
        """Create the error. `misconfigured` means that it persists until an operator changes a setting."""
        super().__init__(why)
        self.hint = hint
        self.misconfigured = misconfigured


def describe_error(error: BaseException) -> str:
    """Describe a connection error, preferring the OS message to the client library's wrapper."""
    for cause in (error.__cause__ or error.__context__, error):
        if isinstance(cause, ssl.SSLError):
            return str(cause)
        if isinstance(cause, OSError) and cause.errno:
            # A negative errno is a name resolution error.
            return os.strerror(cause.errno) if cause.errno > 0 else str(cause.strerror)
    return str(error) or type(error).__name__
