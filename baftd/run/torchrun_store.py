"""Reopens torchrun's c10d rendezvous in a store that outlives the attempt.

A torchrun that fails marks its rendezvous as closed for good. A new `--rdzv-id` would avoid that, but nodes cannot
agree on one without `--nnodes`: a replacement has counted no restarts. Clearing the mark keeps the ID, and torchrun
then drops the old participants when their heartbeats expire.

This speaks TCPStore's protocol, because importing torch would delay every restart. The state is never unpickled.
"""

from __future__ import annotations

import base64
import socket
import struct
from collections.abc import Mapping, Sequence
from functools import partial
from typing import BinaryIO
from urllib.parse import urlsplit

from baftd.run.launchers import torchrun_option

_VALIDATE, _COMPARE_SET = struct.pack("=BI", 0, 0x3C85F7CE), b"\x02"
_LENGTH = struct.Struct("=Q")
_CLOSED, _OPEN = b"\x8c\x06closed\x94\x88", b"\x8c\x06closed\x94\x89"
"""The pickled attribute `closed` of torchrun's `_RendezvousState`."""
_DEFAULT_PORT, _TIMEOUT, _MAX_STATE_BYTES, _MAX_TRIES = 29400, 1.0, 16 << 20, 5


def reopen_rendezvous(command: Sequence[str], environment: Mapping[str, str]) -> bool:
    """Reopen the command's rendezvous if it is closed, and return whether that was done."""
    option = partial(torchrun_option, command, environment)
    if option("rdzv_backend") != "c10d" or not option("rdzv_endpoint"):
        return False
    key = f"/torch.rendezvous.{option('rdzv_id') or 'none'}"
    try:
        endpoint = urlsplit(f"//{option('rdzv_endpoint')}")
        address = endpoint.hostname, _DEFAULT_PORT if endpoint.port is None else endpoint.port
        with socket.create_connection(address, _TIMEOUT) as store, store.makefile("rb") as replies:
            store.sendall(_VALIDATE)
            compare_set = partial(_compare_set, store, replies, key.encode())
            state = compare_set(b"none", b"none")  # only reads, and unlike GET allows a missing key
            for _ in range(_MAX_TRIES):
                if _CLOSED not in (pickled := base64.b64decode(state)):
                    break
                reopened = base64.b64encode(pickled.replace(_CLOSED, _OPEN))
                if (state := compare_set(state, reopened)) == reopened:
                    return True
    except (OSError, ValueError, struct.error):
        return False  # the usual store ends with its torchrun, and the next torchrun reports any other problem
    return False


def _compare_set(store: socket.socket, replies: BinaryIO, key: bytes, expected: bytes, desired: bytes) -> bytes:
    store.sendall(_COMPARE_SET + b"".join(_LENGTH.pack(len(part)) + part for part in (key, expected, desired)))
    (length,) = _LENGTH.unpack(replies.read(_LENGTH.size))
    return replies.read(min(length, _MAX_STATE_BYTES))
