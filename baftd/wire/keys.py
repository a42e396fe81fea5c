"""Who may speak between daemons: this node's key pair, and the list of the keys that are let in.

Both lie in `keys_dir` as text that survives every shell and template: keys are hexadecimal.

    node.key    secret key of this node, mode 0600; `baftd keygen` makes it
    allowed     a line `node key` for each node, the same file on all of them; read anew when it changes
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import stat
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import zmq
import zmq.asyncio
from zmq.auth.asyncio import AsyncioAuthenticator
from zmq.utils import z85

from baftd.errors import UsageError
from baftd.telemetry import get_logger
from baftd.text import decode_lossy, decode_text

__all__ = ["AllowList", "Gate", "NodeKeys", "load_keys", "make_keys", "read_allowed"]

_KEY = re.compile(r"[0-9a-f]{64}")

_LOOK_AGAIN = 1.0
"""Seconds between two looks at whether the list of allowed keys has changed."""


@dataclass(frozen=True)
class NodeKeys:
    """A CURVE key pair."""

    public: str
    """64 hexadecimal digits."""
    secret: bytes = field(repr=False)
    """32 bytes."""


def load_keys(directory: Path) -> NodeKeys | None:
    """This node's keys; None where none were made.

    Raises:
        UsageError: others may read or replace the secret key, or the file holds none.
    """
    path = directory / "node.key"
    try:
        above = directory.stat().st_mode
        with path.open("rb") as file:
            found = os.fstat(file.fileno())
            text = decode_text(file.read(1024), str(path)).strip()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise UsageError(f"the key {path} cannot be read: {error.strerror}.", hint="Set keys_dir.") from error
    if above & 0o022:
        raise UsageError(f"others may write to {directory}, which holds keys.", hint=f"Run `chmod 700 {directory}`.")
    if found.st_mode & 0o077:
        mode = stat.S_IMODE(found.st_mode)
        raise UsageError(f"the secret key {path} has mode {mode:04o}.", hint=f"Run `chmod 600 {path}`.")
    if not _KEY.fullmatch(text):
        raise UsageError(f"{path} holds no key.", hint="Make a new one with `baftd keygen --force`.")
    secret = bytes.fromhex(text)
    return NodeKeys(z85.decode(zmq.curve_public(z85.encode(secret))).hex(), secret)


def make_keys(directory: Path, *, force: bool = False) -> NodeKeys:
    """Make this node's key pair; the directory too, closed to others.

    Raises:
        UsageError: there is one already, and `force` was not given; or it cannot be written.
    """
    path = directory / "node.key"
    new = directory / f".node.key.{secrets.token_hex(4)}"
    public, secret = (z85.decode(key) for key in zmq.curve_keypair())
    try:
        for folder in (directory.parent, directory):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            with open(descriptor, "w") as file:
                file.write(f"{secret.hex()}\n")
                file.flush()
                os.fsync(file.fileno())
            if force:
                new.replace(path)
            else:
                os.link(new, path)  # fails where there is one, however it came there
        finally:
            with contextlib.suppress(FileNotFoundError):
                new.unlink()
    except FileExistsError as error:
        raise UsageError(f"there is a key already: {path}.", hint="`baftd keygen --force` replaces it.") from error
    except OSError as error:
        hint = "Set keys_dir to a directory of this user's."
        raise UsageError(f"the key {path} cannot be written: {error.strerror}.", hint=hint) from error
    return NodeKeys(public.hex(), secret)


def read_allowed(path: Path) -> tuple[dict[str, str], list[str]]:
    """The nodes by their keys, and what is wrong with the file or with lines that were left out.

    A line is `node key`. A node may have several keys, while they are exchanged. Text after `#` is a comment.
    """
    nodes: dict[str, str] = {}
    problems = []
    try:
        if path.stat().st_mode & 0o022:
            return {}, [f"others may write to it: `chmod go-w {path}`"]
        lines = decode_lossy(path.read_bytes()).splitlines()
    except OSError as error:
        return {}, [f"it cannot be read: {error.strerror}"]
    for number, line in enumerate(lines, 1):
        words = line.partition("#")[0].split()
        if not words:
            continue
        if any("\0" in word or "\ufffd" in word for word in words):
            problems.append(f"line {number} has an invalid encoding: save the file as UTF-8")
        elif len(words) != 2 or not _KEY.fullmatch(words[1]):
            problems.append(f"line {number} is not `node key`, the key with 64 hexadecimal digits")
        elif nodes.setdefault(words[1], words[0]) != words[0]:
            problems.append(f"line {number} gives {words[0]} the key of {nodes[words[1]]}")
    return nodes, problems


class AllowList:
    """The keys that are let in. Looks at its file again when that has changed; without a file nobody is let in."""

    def __init__(self, path: Path, *, clock: Callable[[], float] = time.monotonic) -> None:
        """`clock`: monotonic seconds."""
        self.path = path
        self._clock = clock
        self._looked = float("-inf")
        self._seen: tuple[int, ...] | None = None
        self._nodes: dict[str, str] = {}
        self._former: dict[str, str] = {}
        self._log = get_logger("links")

    def node_of(self, key: str) -> str | None:
        """The node that has this public key; None: it is not allowed."""
        self._look()
        return self._nodes.get(key)

    def former_node_of(self, key: str) -> str:
        """The node that had this key when it was on the list; empty: it never was."""
        return self._former.get(key, "")

    def has(self, node: str) -> bool:
        """Whether some key of the node is on the list."""
        self._look()
        return node in self._nodes.values()

    def _look(self) -> None:
        now = self._clock()
        if now - self._looked >= _LOOK_AGAIN:
            self._looked = now
            seen = self._stamp()
            if seen != self._seen:
                self._seen = seen
                self._former |= self._nodes
                self._nodes, problems = read_allowed(self.path)
                self._log.info("allowed_keys", path=self.path, keys=len(self._nodes))
                for problem in problems[:8]:
                    self._log.warning("allowed_keys", path=self.path, why=problem)

    def _stamp(self) -> tuple[int, ...]:
        """What tells one state of the file from the next; empty where there is none."""
        try:
            found = self.path.stat()
        except OSError:
            return ()
        return found.st_ino, found.st_size, found.st_mtime_ns, found.st_mode


class Gate(AsyncioAuthenticator):
    """Asked by ZeroMQ about every connection: lets in those whose key is on the list. A frame's `User-Id` is then the
    key of who sent it, as on the list."""

    def __init__(self, context: zmq.asyncio.Context, allowed: AllowList, refused: Callable[[str, str], None]) -> None:
        """`refused` is called with each key that is turned away, and the address that it came from."""
        super().__init__(context)
        self._list = allowed
        self._refused = refused
        self._address = ""
        self.configure_curve_callback("*", self)

    async def handle_zap_message(self, msg: list[bytes]) -> None:
        """Answer one question of ZeroMQ's: version, number, domain, address, identity, mechanism, key."""
        self._address = msg[3].decode(errors="replace") if len(msg) > 3 else ""
        await super().handle_zap_message(msg)

    def callback(self, domain: str, key: bytes) -> bool:
        """Whether the key, as Z85, may connect."""
        text = z85.decode(key).hex()
        if self._list.node_of(text) is not None:
            return True
        self._refused(text, self._address)
        return False

    def curve_user_id(self, client_public_key: bytes) -> str:
        """What frames say of who sent them."""
        return client_public_key.hex()
