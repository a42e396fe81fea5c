"""Encryption of the bulk channel, with both sides known to each other.

A daemon makes a certificate when it starts, and has it for as long as it runs. Nobody signs it: whom to believe is said
over the control channel, which is encrypted and knows a node by its key. The asking daemon says its certificate with
the request for a shard, the other one answers with its own; a connection is then taken from exactly that one. So
nothing has to be given out, renewed or revoked besides the list of allowed keys.
"""

from __future__ import annotations

import os
import secrets
import socket
import ssl
import subprocess
import time
from collections.abc import Iterable
from dataclasses import dataclass, field

from baftd.errors import UsageError
from baftd.syscalls import memfd_create

__all__ = ["RECORD", "Certificate", "context", "make_certificate", "receive", "refusal"]

RECORD = 0x16
"""The first byte of whoever speaks TLS."""

_CONFIG = b"[req]\ndistinguished_name=name\nx509_extensions=own\n[name]\n[own]\nbasicConstraints=CA:FALSE\n"
_BEGIN = b"-----BEGIN CERTIFICATE-----"
_FLAGS = ssl.VerifyFlags(0x200000 | 0x080000)
"""Of OpenSSL. Times do not matter: a certificate lasts as long as its daemon, and clocks of two nodes are not compared.
Each is compared as a whole (partial chain): else one with the name of another would keep that one out."""
_REASONS = {
    "PROTOCOL_VERSION": "takes no encrypted connections: bulk_tls must be set alike on all nodes",
    "UNKNOWN_CA": "does not know this daemon's certificate",
}


@dataclass(frozen=True)
class Certificate:
    """Of this daemon, with its secret key. `public`: what others are told, DER."""

    public: bytes
    secret: bytes = field(repr=False)
    """Key and certificate, PEM."""


def make_certificate() -> Certificate:
    """A new one; it is on no disk. Blocks for some milliseconds. Raises `UsageError` where OpenSSL's command fails."""
    hint = "Install the package openssl, or set bulk_tls = false on all nodes."
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    subject = f"/CN=baftd-{secrets.token_hex(16)}"
    places = ["-config", "/dev/stdin", "-keyout", "/dev/stdout", "-out", "/dev/stdout"]
    try:
        made = subprocess.run([*command, "-subj", subject, *places], input=_CONFIG, capture_output=True, timeout=60)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UsageError(f"no certificate can be made for the bulk channel: openssl: {error}.", hint=hint) from error
    at = made.stdout.find(_BEGIN)
    if made.returncode != 0 or at < 0:
        said = made.stderr.decode(errors="replace").strip()[-300:]
        raise UsageError(f"no certificate can be made for the bulk channel: openssl says: {said}", hint=hint)
    return Certificate(ssl.PEM_cert_to_DER_cert(made.stdout[at:].decode("ascii")), made.stdout)


def context(own: Certificate, others: Iterable[bytes], *, server: bool) -> ssl.SSLContext:
    """For connections with those that have one of these certificates, and nobody else. Raises `ssl.SSLError`."""
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    made.minimum_version = ssl.TLSVersion.TLSv1_3
    made.check_hostname = False  # the certificate itself is what is known
    made.verify_mode = ssl.CERT_REQUIRED
    made.verify_flags = _FLAGS
    if server:
        made.num_tickets = 0  # nothing is taken up again, and nobody would read them
    descriptor = memfd_create("baftd-certificate")  # the module reads nothing but files
    try:
        with open(descriptor, "wb", closefd=False) as file:
            file.write(own.secret)
        made.load_cert_chain(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)
    if trusted := b"".join(others):
        made.load_verify_locations(cadata=trusted)
    return made


def refusal(error: ssl.SSLError) -> str:
    """Why there is no use in trying again, in words that follow the other side's name; empty: there may be."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return "has another certificate than it said: another daemon listens there"
    reason = error.reason or ""
    return next((words for name, words in _REASONS.items() if reason.endswith(name)), "")


def receive(line: socket.socket, piece: memoryview, within: float) -> int:
    """Into `piece` what comes within so many seconds, 0 for the end of the connection.

    `line`: encrypted, with a timeout. Each read brings 16 KiB at most. Raises `BlockingIOError` if nothing came."""
    until = time.monotonic() + within
    done = 0
    while done < len(piece):
        try:
            got = line.recv_into(piece[done:])
        except TimeoutError:
            got = -1
        if got <= 0:
            if done == 0 and got < 0:
                raise BlockingIOError
            break
        done += got
        if time.monotonic() >= until:
            break
    return done
