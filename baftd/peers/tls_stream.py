"""A TLS connection that moves many records with each system call.

A record holds at most 16 KiB. `ssl.SSLSocket` makes two system calls to send one, and two or more to receive it, which
cost as much as the cipher. Here OpenSSL works on memory buffers, which are exchanged with the socket in batches.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import socket
import ssl
import time

BATCH_BYTES = 256 << 10
"""Bytes per system call, small enough for their copies to stay in the CPU cache."""
RECEIVE_SECONDS = 0.25
"""After this time, `recv_into` returns what it has, so that the caller can check its deadlines."""
_RECORD_BYTES = 16 << 10


class TlsStream:
    """The methods of a socket that a transfer needs, with encryption. For one thread at a time.

    They follow the socket's blocking mode and timeouts, and raise its errors or `ssl.SSLError`. The caller still owns
    the socket.
    """

    def __init__(self, context: ssl.SSLContext, sock: socket.socket, *, server: bool) -> None:
        self._sock = sock
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server)

    def handshake(self) -> None:
        """Perform the handshake, or continue it after `BlockingIOError`. Its end is sent with the first data."""
        while True:
            try:
                self._tls.do_handshake()
                return
            except ssl.SSLWantReadError:
                self._flush()
            except ssl.SSLError:
                with contextlib.suppress(OSError):  # The other side has already disconnected.
                    self._flush()  # the alert that tells it why
                raise
            if not self._receive_little():
                raise ConnectionResetError(errno.ECONNRESET, "the TLS handshake was not completed")

    def peer_certificate(self) -> bytes | None:
        """Return the verified certificate of the other side in DER format, after the handshake."""
        return self._tls.getpeercert(binary_form=True)

    def sendall(self, data: bytes | memoryview) -> None:
        """Encrypt and send `data`."""
        view, write = memoryview(data), self._tls.write
        for start in range(0, len(view), BATCH_BYTES):
            batch = view[start : start + BATCH_BYTES]
            while batch:
                batch = batch[write(batch) :]
            self._flush()

    def sendfile(self, fd: int, offset: int, nbytes: int) -> int:
        """Encrypt and send a range of a file. Return the byte count, which is smaller if the file ends early."""
        done = 0
        while done < nbytes and (count := os.preadv(fd, [self._buffer[: nbytes - done]], offset + done)):
            self.sendall(self._buffer[:count])
            done += count
        return done

    def recv(self, nbytes: int) -> bytes:
        """Return up to `nbytes`, or nothing at the end of the stream. Waits for as long as the socket does."""
        buffer = memoryview(bytearray(nbytes))
        while not (count := self._decrypt(buffer)):
            if not self._receive_little():
                break
        return bytes(buffer[:count])

    def recv_into(self, buffer: memoryview) -> int:
        """Fill `buffer`, or as much of it as arrives in time. Return the byte count, or 0 at the end of the stream.

        Raises `BlockingIOError` if no whole record arrived in time.
        """
        deadline = time.monotonic() + RECEIVE_SECONDS
        done = self._decrypt(buffer)
        with contextlib.suppress(BlockingIOError):
            while done < len(buffer) and time.monotonic() < deadline:
                count = self._sock.recv_into(self._buffer)
                if not count:
                    return done
                self._incoming.write(self._buffer[:count])
                done += self._decrypt(buffer[done:])
        if not done:
            raise BlockingIOError
        return done

    @functools.cached_property
    def _buffer(self) -> memoryview:
        """One batch. It is allocated on first use, so that strangers' connections take none."""
        return memoryview(bytearray(BATCH_BYTES))

    def _decrypt(self, buffer: memoryview) -> int:
        """Decrypt the records that have arrived until `buffer` is full, and return the byte count."""
        done, length, read = 0, len(buffer), self._tls.read
        with contextlib.suppress(ssl.SSLWantReadError):
            while done < length:
                count: int = read(length - done, buffer[done:])  # type: ignore[assignment]
                if not count:
                    raise ConnectionResetError(errno.ECONNRESET, "the other side ended the TLS session")
                done += count
        return done

    def _receive_little(self) -> bool:
        """Pass up to a record from the socket to OpenSSL. Return False at the end of the stream."""
        data = self._sock.recv(_RECORD_BYTES)
        self._incoming.write(data)
        return bool(data)

    def _flush(self) -> None:
        """Send all ciphertext that OpenSSL has produced."""
        if self._outgoing.pending:
            self._sock.sendall(self._outgoing.read())
