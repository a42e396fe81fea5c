"""Authentication between daemons: this node's key pair and the allowlist of public keys.

Both are text files in `keys_dir`. Keys are hexadecimal, so they need no quoting in shells or templates.

    node.key    this node's secret key, mode 0600, created by `baftd keygen`
    allowed     one `node key` line per node; identical on all nodes and reloaded when it changes

The line `* key` lists a key that all nodes share. Its holders may use any node name.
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
from baftd.limits import CREDENTIALS_FILE
from baftd.system.deadline import HUNG_TIMEOUT, call_with_deadline, check_responsive
from baftd.system.input_files import read_limited
from baftd.telemetry import get_logger
from baftd.text.parsing import decode_lossy, decode_text

__all__ = [
    "ANY_NODE",
    "AllowList",
    "Authenticator",
    "NodeKeys",
    "allow_shared_key",
    "load_keys",
    "make_keys",
    "read_allowed",
]

ANY_NODE = "*"
"""The node name of a shared key in the allowlist."""

_KEY = re.compile(r"[0-9a-f]{64}")

_RELOAD_TIMEOUT = 0.5
_RELOAD_INTERVAL = 1.0
"""Seconds between checks for changes to the allowlist file."""


@dataclass(frozen=True)
class NodeKeys:
    """A CURVE key pair."""

    public: str
    """64 hexadecimal digits."""
    secret: bytes = field(repr=False)
    """32 bytes."""


def load_keys(directory: Path) -> NodeKeys | None:
    """Load this node's key pair, or return None if it has none.

    Raises:
        UsageError: Other users can read or replace the secret key, or the file does not contain a key.
    """
    path = directory / "node.key"
    check_responsive("keys_dir", directory)
    try:
        directory_mode = directory.stat().st_mode
        found = path.stat()
        text = decode_text(read_limited(path, CREDENTIALS_FILE)[:1024], str(path)).strip()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise UsageError(f"the key {path} cannot be read: {error.strerror}.", hint="Set keys_dir.") from error
    if directory_mode & 0o022:
        raise UsageError(f"others may write to {directory}, which holds keys.", hint=f"Run `chmod 700 {directory}`.")
    if found.st_mode & 0o077:
        mode = stat.S_IMODE(found.st_mode)
        raise UsageError(f"the secret key {path} has mode {mode:04o}.", hint=f"Run `chmod 600 {path}`.")
    if not _KEY.fullmatch(text):
        raise UsageError(f"{path} does not contain a valid key.", hint="Make a new one with `baftd keygen --force`.")
    secret = bytes.fromhex(text)
    return NodeKeys(z85.decode(zmq.curve_public(z85.encode(secret))).hex(), secret)


def make_keys(directory: Path, *, force: bool = False) -> NodeKeys:
    """Generate this node's key pair, creating a private directory for it if necessary.

    Raises:
        UsageError: A key exists and `force` is not set, or the key cannot be written.
    """
    check_responsive("keys_dir", directory)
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
                os.link(new, path)  # fails atomically if a key exists
        finally:
            with contextlib.suppress(FileNotFoundError):
                new.unlink()
    except FileExistsError as error:
        raise UsageError(f"a key already exists: {path}.", hint="`baftd keygen --force` replaces it.") from error
    except OSError as error:
        hint = "Set keys_dir to a directory that you own."
        raise UsageError(f"the key {path} cannot be written: {error.strerror}.", hint=hint) from error
    return NodeKeys(public.hex(), secret)


def read_allowed(path: Path) -> tuple[dict[str, str], list[str]]:
    """Read the allowlist. Return a mapping from key to node, and the problems with the file or with ignored lines.

    Each line is `node key`, and `#` starts a comment. A node may have several keys, to allow key rotation.
    """
    nodes: dict[str, str] = {}
    problems = []
    try:
        if path.stat().st_mode & 0o022:
            return {}, [f"others may write to it: `chmod go-w {path}`"]
        lines = decode_lossy(read_limited(path, CREDENTIALS_FILE)).splitlines()
    except OSError as error:
        return {}, [f"it cannot be read: {error.strerror}"]
    for number, line in enumerate(lines, 1):
        words = line.partition("#")[0].split()
        if not words:
            continue
        if any("\0" in word or "\ufffd" in word for word in words):
            problems.append(f"line {number} has an invalid encoding: save the file as UTF-8")
        elif len(words) != 2 or not _KEY.fullmatch(words[1]):
            problems.append(f"line {number} is not `node key` with a key of 64 hexadecimal digits")
        elif nodes.setdefault(words[1], words[0]) != words[0]:
            problems.append(f"line {number} gives {words[0]} the key of {nodes[words[1]]}")
    return nodes, problems


def allow_shared_key(path: Path, key: str) -> None:
    """Add a public key to the allowlist for every node name, unless it is already there.

    Raises:
        UsageError: The list assigns the key to one node, or cannot be written.
    """
    listed = read_allowed(path)[0].get(key)
    if listed == ANY_NODE:
        return
    if listed is not None:
        raise UsageError(
            f"{path} assigns this key to node {listed}.", hint="Make a new key with `baftd keygen --shared --force`."
        )
    try:
        with open(os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600), "r+b") as file:
            separator = "" if file.read()[-1:] in (b"", b"\n") else "\n"
            file.write(f"{separator}{ANY_NODE} {key}\n".encode())
    except OSError as error:
        hint = "Set keys_dir to a directory that you own."
        raise UsageError(f"{path} cannot be written: {error.strerror}.", hint=hint) from error


class AllowList:
    """The public keys that may connect. Reloads its file when it changes. If the file is deleted, no key is allowed.

    The last list stays in effect while the file's directory is gone, hung or failing, so that this does not cut the
    node off from its peers.
    """

    def __init__(self, path: Path, *, clock: Callable[[], float] = time.monotonic) -> None:
        """Watch the file at `path`. `clock` returns monotonic seconds."""
        self.path = path
        self._clock = clock
        self._checked_at = float("-inf")
        self._loaded_stamp: tuple[int, ...] | None = None
        self._nodes: dict[str, str] = {}
        self._former: dict[str, str] = {}
        self._is_unavailable = False
        self._had_key = path.with_name("node.key").exists()
        self._log = get_logger("links")

    def node_of(self, key: str) -> str | None:
        """Return the node with this public key, an empty string for a shared key, or None if it is not allowed."""
        self._reload_if_changed()
        node = self._nodes.get(key)
        return "" if node == ANY_NODE else node

    def allows(self, node: str, key: str) -> bool:
        """Return whether the node may use this public key."""
        return self.node_of(key) in (node, "")

    def former_node_of(self, key: str) -> str:
        """Return the node that this key belonged to in an earlier version of the list, or an empty string."""
        return self._former.get(key, "")

    def has(self, node: str) -> bool:
        """Return whether the node has a key on the list, or may use a shared one."""
        self._reload_if_changed()
        return not {node, ANY_NODE}.isdisjoint(self._nodes.values())

    def _reload_if_changed(self) -> None:
        now = self._clock()
        if now - self._checked_at < _RELOAD_INTERVAL:
            return
        timeout = HUNG_TIMEOUT if self._checked_at < 0 else _RELOAD_TIMEOUT
        self._checked_at = max(now, 0.0)
        try:
            changed = call_with_deadline(self.path, self._read_if_changed, timeout)
        except OSError as error:
            if not self._is_unavailable:
                self._log.warning("allowed_keys", path=self.path, why=f"it cannot be read: {error.strerror}")
            self._is_unavailable = True
            return
        self._is_unavailable = False
        if changed is not None:
            self._former |= self._nodes
            self._loaded_stamp, self._nodes, problems = changed
            self._log.info("allowed_keys", path=self.path, keys=len(self._nodes))
            for problem in problems[:8]:
                self._log.warning("allowed_keys", path=self.path, why=problem)

    def _read_if_changed(self) -> tuple[tuple[int, ...], dict[str, str], list[str]] | None:
        stamp = self._stamp()
        return None if stamp == self._loaded_stamp else (stamp, *read_allowed(self.path))

    def _stamp(self) -> tuple[int, ...]:
        """Return a fingerprint of the file's metadata, or () if only the file is missing. Raises `OSError`."""
        try:
            found = self.path.stat()
        except FileNotFoundError:
            if self._had_key and not self.path.with_name("node.key").exists():  # the whole directory is gone
                raise
            return ()
        return found.st_ino, found.st_size, found.st_mtime_ns, found.st_mode


class Authenticator(AsyncioAuthenticator):
    """A ZAP authenticator that accepts keys on the allowlist. Each frame's `User-Id` is the sender's key in hex."""

    def __init__(self, context: zmq.asyncio.Context, allowed: AllowList, refused: Callable[[str, str], None]) -> None:
        """Initialize the authenticator. `refused` is called with each rejected key and its source address."""
        super().__init__(context)
        self._list = allowed
        self._refused = refused
        self._address = ""
        self.configure_curve_callback("*", self)

    async def handle_zap_message(self, msg: list[bytes]) -> None:
        """Handle a ZAP request: version, request ID, domain, address, identity, mechanism and key."""
        self._address = msg[3].decode(errors="replace") if len(msg) > 3 else ""
        await super().handle_zap_message(msg)

    def callback(self, domain: str, key: bytes) -> bool:
        """Return whether the Z85-encoded key may connect."""
        text = z85.decode(key).hex()
        if self._list.node_of(text) is not None:
            return True
        self._refused(text, self._address)
        return False

    def curve_user_id(self, client_public_key: bytes) -> str:
        """Return the `User-Id` for frames from this key."""
        return client_public_key.hex()
