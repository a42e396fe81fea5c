"""Mutually authenticated TLS for the bulk channel.

A daemon generates a self-signed certificate at startup and keeps it until it exits. Trust is established over the
control channel, which is encrypted and identifies nodes by key. The receiver sends its certificate with the shard
request, the sender replies with its own, and each accepts exactly that certificate. Apart from the list of allowed
keys, nothing has to be distributed, renewed or revoked.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterable

from baftd.peers.certificate import Certificate
from baftd.system.syscalls import memfd_create

__all__ = ["RECORD", "context", "permanent_failure"]

RECORD = 0x16
"""The first byte of a TLS handshake."""

_FLAGS = ssl.VERIFY_X509_PARTIAL_CHAIN
"""Match each certificate in full. Otherwise one with another's name would lock that one out."""
_REASONS = {
    "PROTOCOL_VERSION": "does not accept encrypted connections: bulk_tls must have the same value on all nodes",
    "UNKNOWN_CA": "does not trust this daemon's certificate",
}


def context(own: Certificate, others: Iterable[bytes], *, server: bool) -> ssl.SSLContext:
    """Return a TLS context that accepts only the certificates `others`. Raise `ssl.SSLError` if one is invalid."""
    ssl_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    ssl_context.minimum_version = ssl.TLSVersion.TLSv1_3
    ssl_context.check_hostname = False  # Peers are identified by certificate, not by name.
    ssl_context.verify_mode = ssl.CERT_REQUIRED
    ssl_context.verify_flags = _FLAGS
    if server:
        ssl_context.num_tickets = 0  # Sessions are never resumed, and clients would not read the tickets.
    descriptor = memfd_create("baftd-certificate")  # The ssl module loads keys only from files.
    try:
        with open(descriptor, "wb", closefd=False) as file:
            file.write(own.secret)
        ssl_context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)
    if trusted := b"".join(others):
        ssl_context.load_verify_locations(cadata=trusted)
    return ssl_context


def permanent_failure(error: ssl.SSLError) -> str:
    """Describe a non-retryable error as a phrase that follows the peer's name. Return "" if a retry may succeed."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return "presented a different certificate than it announced: another daemon is listening there"
    reason = error.reason or ""
    return next((words for name, words in _REASONS.items() if reason.endswith(name)), "")
