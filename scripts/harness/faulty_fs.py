"""A pass-through FUSE file system that hangs or fails on command, like a network file system (root only).

Its faults also hit descriptors that are already open. The server speaks the kernel's protocol (linux/fuse.h) itself,
so it needs only /dev/fuse. To hang, it stops reading requests: callers block, but can be killed, as on a hard NFS
mount. When the server exits for any reason, the kernel fails all of their calls, so no process stays blocked.
"""

from __future__ import annotations

import ctypes
import errno
import os
import resource
import select
import struct
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

MAX_WRITE = 128 << 10
ROOT_NODE = 1

_REQUEST = struct.Struct("IIQQ16x")  # length, opcode, request ID, node ID
_OPCODES = {
    1: "lookup", 3: "getattr", 4: "setattr", 8: "mknod", 9: "mkdir", 10: "unlink", 11: "rmdir", 12: "rename",
    13: "link", 14: "open", 15: "read", 16: "write", 17: "statfs", 18: "release", 20: "fsync", 26: "init",
    27: "opendir", 28: "readdir", 29: "releasedir", 30: "fsync", 35: "create", 43: "fallocate",
}  # fmt: skip
_WITHOUT_REPLY = {2, 36, 42}  # FORGET, INTERRUPT and BATCH_FORGET
_ALLOCATING = {"mkdir", "fallocate"}
_MODIFYING = {*_ALLOCATING, "setattr", "mknod", "unlink", "rmdir", "rename", "link", "write", "create"}
_BIG_WRITES = 1 << 5
_SET_MODE, _SET_SIZE, _SET_MTIME = 1 << 0, 1 << 3, 1 << 5


class FaultyFileSystem:
    """Mounts `source` at `target` and controls the server, which ends with this process."""

    def __init__(self, source: Path, target: Path, launcher: Sequence[str]) -> None:
        """Start the server. `launcher` is a command prefix that enters a private mount namespace."""
        self._server = subprocess.Popen(
            [*launcher, sys.executable, "-I", "-S", __file__, source, target],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
        )
        self._wait_for_reply()

    def set(self, fault: str = "none", *, on_read_of: str = "") -> None:
        """Switch to `none`, `full`, `read_only`, `hung` or `failing`.

        With `on_read_of`, the fault begins at the next read of a file whose name has that ending.
        """
        assert self._server.stdin is not None
        self._server.stdin.write(f"{fault} {on_read_of}".encode())
        self._wait_for_reply()

    def has_begun(self) -> bool:
        """Return True once the read that `on_read_of` waits for has happened."""
        return bool(select.select([self._server.stdout], [], [], 0)[0])

    def _wait_for_reply(self) -> None:
        assert self._server.stdout is not None
        while select.select([self._server.stdout], [], [], 60)[0] and (reply := self._server.stdout.read(1)):
            if reply == b".":
                return
        raise AssertionError("the FUSE server does not respond")


class Server:
    """Serves requests one at a time. Node IDs are the source's inode numbers, and file handles are descriptors."""

    def __init__(self, source: str) -> None:
        self.fault = "none"
        self.pending_fault = self.trigger = ""
        self._nodes = {ROOT_NODE: os.open(source, os.O_PATH)}
        self._listings: dict[int, list[tuple[bytes, int]]] = {}

    def handle(self, request: bytes) -> bytes | None:
        """Return the reply to a request, b"" if it has none, or None if a hang begins with it."""
        _, opcode, unique, node = _REQUEST.unpack_from(request)
        if opcode in _WITHOUT_REPLY:
            return b""
        name, body = _OPCODES.get(opcode), request[_REQUEST.size :]
        if name == "read" and self.trigger and os.readlink(self._path(node)).endswith(self.trigger.encode()):
            self.fault, self.trigger = self.pending_fault, ""
            os.write(1, b"!")
            if self.fault == "hung":
                return None
        error, reply = self._injected_error(name, body) if name else errno.ENOSYS, b""
        if not error:
            operation: Callable[[int, bytes], bytes | None] = getattr(self, f"_{name}")
            try:
                reply = operation(node, body) or b""
            except OSError as failure:
                error = failure.errno or errno.EIO
        return struct.pack("IiQ", 16 + len(reply), -error, unique) + reply

    def _injected_error(self, name: str, body: bytes) -> int:
        if self.fault == "failing" and not name.startswith("release"):
            return errno.EIO
        if self.fault == "read_only" and (name in _MODIFYING or (name == "open" and body[0] & os.O_ACCMODE)):
            return errno.EROFS
        if self.fault == "full" and name == "write":
            handle, offset, size = struct.unpack_from("QQI", body)
            return errno.ENOSPC if offset + size > os.fstat(handle).st_blocks * 512 else 0
        return errno.ENOSPC if self.fault == "full" and name in _ALLOCATING else 0

    def _path(self, node: int, name: bytes = b"") -> bytes:
        path = b"/proc/self/fd/%d" % self._nodes[node]
        return path + b"/" + name.partition(b"\0")[0] if name else path

    def _attributes(self, node: int) -> bytes:
        found = os.fstat(self._nodes[node])
        seconds, nanoseconds = zip(
            *(divmod(time, 10**9) for time in (found.st_atime_ns, found.st_mtime_ns, found.st_ctime_ns)), strict=True
        )
        return struct.pack(
            "6Q10I", found.st_ino, found.st_size, found.st_blocks, *seconds, *nanoseconds, found.st_mode,
            found.st_nlink, found.st_uid, found.st_gid, 0, found.st_blksize, 0,
        )  # fmt: skip

    def _init(self, node: int, body: bytes) -> bytes:
        return struct.pack("4I2H2I36x", 7, 31, MAX_WRITE, _BIG_WRITES, 64, 48, MAX_WRITE, 1)

    def _lookup(self, node: int, body: bytes) -> bytes:
        """Return the entry with cache timeouts of 0, so that every use of a path reaches the server."""
        path = self._path(node, body)
        while (child := os.lstat(path).st_ino) not in self._nodes:
            descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW)
            self._nodes[os.fstat(descriptor).st_ino] = descriptor
        return struct.pack("Q32x", child) + self._attributes(child)

    def _getattr(self, node: int, body: bytes) -> bytes:
        return bytes(16) + self._attributes(node)

    def _setattr(self, node: int, body: bytes) -> bytes:
        valid, size, mode = struct.unpack_from("I12xQ44xI", body)
        if valid & _SET_MODE:
            os.chmod(self._path(node), mode)
        if valid & _SET_SIZE:
            os.truncate(self._path(node), size)
        if valid & _SET_MTIME:
            os.utime(self._path(node))
        return self._getattr(node, body)

    def _mknod(self, node: int, body: bytes) -> bytes:
        os.mknod(self._path(node, body[16:]), struct.unpack_from("I", body)[0])
        return self._lookup(node, body[16:])

    def _mkdir(self, node: int, body: bytes) -> bytes:
        os.mkdir(self._path(node, body[8:]), struct.unpack_from("I", body)[0])
        return self._lookup(node, body[8:])

    def _unlink(self, node: int, body: bytes) -> None:
        os.unlink(self._path(node, body))

    def _rmdir(self, node: int, body: bytes) -> None:
        os.rmdir(self._path(node, body))

    def _rename(self, node: int, body: bytes) -> None:
        old, new, _ = body[8:].split(b"\0")
        os.rename(self._path(node, old), self._path(struct.unpack_from("Q", body)[0], new))

    def _link(self, node: int, body: bytes) -> bytes:
        name = body[8:].partition(b"\0")[0]
        os.link(self._path(struct.unpack_from("Q", body)[0]), name, dst_dir_fd=self._nodes[node])
        return self._lookup(node, name)

    def _open(self, node: int, body: bytes) -> bytes:
        return struct.pack("Q8x", os.open(self._path(node), os.O_RDWR))

    def _create(self, node: int, body: bytes) -> bytes:
        flags, mode = struct.unpack_from("II", body)
        handle = os.open(self._path(node, body[16:]), os.O_RDWR | flags & (os.O_CREAT | os.O_EXCL | os.O_TRUNC), mode)
        return self._lookup(node, body[16:]) + struct.pack("Q8x", handle)

    def _read(self, node: int, body: bytes) -> bytes:
        handle, offset, size = struct.unpack_from("QQI", body)
        return os.pread(handle, size, offset)

    def _write(self, node: int, body: bytes) -> bytes:
        handle, offset = struct.unpack_from("QQ", body)
        return struct.pack("I4x", os.pwrite(handle, body[40:], offset))

    def _fallocate(self, node: int, body: bytes) -> None:
        handle, offset, length, mode = struct.unpack_from("QQQI", body)
        if mode:
            raise OSError(errno.EOPNOTSUPP, "only plain allocation is supported")
        os.posix_fallocate(handle, offset, length)

    def _fsync(self, node: int, body: bytes) -> None:
        os.fsync(struct.unpack_from("Q", body)[0])

    def _release(self, node: int, body: bytes) -> None:
        os.close(struct.unpack_from("Q", body)[0])

    def _statfs(self, node: int, body: bytes) -> bytes:
        found = os.fstatvfs(self._nodes[ROOT_NODE])
        free = 0 if self.fault == "full" else found.f_bavail
        counts = (found.f_blocks, free, free, found.f_files, found.f_ffree)
        return struct.pack("5Q3I28x", *counts, found.f_bsize, found.f_namemax, found.f_frsize)

    def _opendir(self, node: int, body: bytes) -> bytes:
        return struct.pack("Q8x", os.open(self._path(node), os.O_RDONLY))

    def _readdir(self, node: int, body: bytes) -> bytes:
        handle, offset, size = struct.unpack_from("QQI", body)
        if offset == 0:
            self._listings[handle] = [(entry.name, entry.inode()) for entry in os.scandir(self._path(node))]
        reply = b""
        for position, (name, inode) in enumerate(self._listings[handle][offset:], offset + 1):
            record = struct.pack("QQI4x", inode, position, len(name)) + name + bytes(-len(name) % 8)
            if len(reply) + len(record) > size:
                break
            reply += record
        return reply

    def _releasedir(self, node: int, body: bytes) -> None:
        self._listings.pop(struct.unpack_from("Q", body)[0], None)
        self._release(node, body)


def main(source: str, target: str) -> None:
    """Mount and serve until standard input is closed. Acknowledge the mount and each command with a dot."""
    os.umask(0)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    server, device = Server(source), os.open("/dev/fuse", os.O_RDWR | os.O_NONBLOCK)
    options = f"fd={device},rootmode=40000,user_id=0,group_id=0,allow_other"
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mount(b"faulty", target.encode(), b"fuse", ctypes.c_ulong(0), options.encode()) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), target)
    # The kernel sends FLUSH at every close, and waits for it uninterruptibly, until it is declined once.
    probe = os.path.join(target, f".probe-{os.getpid()}")
    closer = subprocess.Popen(["sh", "-c", ': >"$0" && rm "$0" && printf .', probe])
    held = b""
    while True:
        ready = select.select(
            [0] if server.fault == "hung" else [0, device], [], [], 0 if held and server.fault != "hung" else None
        )[0]
        if 0 in ready:
            fault, _, server.trigger = os.read(0, 256).decode().partition(" ")
            if not fault:
                break
            server.fault, server.pending_fault = "none" if server.trigger else fault, fault
            os.write(1, b".")
            continue
        try:
            request = held or os.read(device, MAX_WRITE + 4096)
            reply = server.handle(request)
            held = request if reply is None else b""
            if reply:
                os.write(device, reply)
        except (BlockingIOError, FileNotFoundError):  # the caller was killed
            continue
    os.close(device)
    closer.wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
