"""Pack and unpack a node's files and Redis keys, independently of the user and the clock."""

from __future__ import annotations

import io
import os
import tarfile
from collections.abc import Collection
from pathlib import Path

import msgpack

from scripts.harness.daemon import RunDirs, look_for
from scripts.harness.redis_server import RedisServer

_MOUNT_RECORD = "state/.memory.json"
"""Holds the path of `shm_dir`, which is replaced with the default."""


def _roots(dirs: RunDirs) -> dict[str, Path]:
    slots = dirs.shm / f"baftd-{os.geteuid()}"
    return {"durable": dirs.durable, "state": dirs.state, "shm": slots, "exported": dirs.base / "exported"}


def _local_path(dirs: RunDirs, member: str) -> Path:
    part, _, name = member.partition("/")
    return _roots(dirs)[part] / name


def pack(path: Path, dirs: RunDirs, server: RedisServer | None, parts: Collection[str]) -> None:
    """Write the directories named in `parts`, and the keys of `server`, to a compressed tar file."""
    files = {}
    for part in parts:
        root = _roots(dirs)[part]
        files |= {f"{part}/{f.relative_to(root)}": f for f in look_for(root, "*") if f.is_file()}
    contents = {"redis": _dump_redis(server)} if server else {}
    contents |= {name: file.read_bytes() for name, file in files.items()}
    if _MOUNT_RECORD in contents:
        contents[_MOUNT_RECORD] = contents[_MOUNT_RECORD].replace(bytes(dirs.shm), b"/dev/shm")
    with tarfile.open(path, "w:xz") as archive:
        for name, data in contents.items():
            assert not any(bytes(local) in data for local in (dirs.base, dirs.shm)), f"{name} contains a local path"
            member = tarfile.TarInfo(name)
            first = next(other for other in files if files[other].samefile(files[name])) if name in files else name
            if first == name:
                member.size = len(data)
            else:
                member.type, member.linkname = tarfile.LNKTYPE, first
            archive.addfile(member, io.BytesIO(data))


def unpack(path: Path, dirs: RunDirs, server: RedisServer | None) -> None:
    """Recreate the files as new files of the current user, and load the Redis keys into `server`."""
    umask = os.umask(0o077)
    try:
        with tarfile.open(path) as archive:
            for member in archive:
                data = archive.extractfile(member).read()
                if member.name == "redis":
                    _load_redis(server, data)
                    continue
                target = _local_path(dirs, member.name)
                target.parent.mkdir(parents=True, exist_ok=True)
                if member.islnk():
                    target.hardlink_to(_local_path(dirs, member.linkname))
                else:
                    target.write_bytes(data)
    finally:
        os.umask(umask)


def _dump_redis(server: RedisServer) -> bytes:
    """Return the commands that recreate all keys. Unlike DUMP payloads, every server version accepts them."""
    commands = []
    with server.client() as client:
        for key in sorted(client.keys()):
            match client.type(key):
                case b"string":
                    commands.append(["SET", key, client.get(key)])
                case b"hash":
                    commands += [["HSET", key, *item] for item in client.hgetall(key).items()]
                case b"set":
                    commands.append(["SADD", key, *sorted(client.smembers(key))])
                case b"zset":
                    commands += [["ZADD", key, score, name] for name, score in client.zscan_iter(key)]
                case b"stream":
                    for entry, fields in client.xrange(key):
                        commands.append(["XADD", key, entry, *(word for item in fields.items() for word in item)])
                case other:
                    raise TypeError(f"key {key!r} has the unexpected type {other!r}")
    return msgpack.packb(commands)


def _load_redis(server: RedisServer, data: bytes) -> None:
    with server.client() as client:
        for command in msgpack.unpackb(data):
            if command[1] == b"baft:nodes:seen":  # date the last heartbeat one minute ago on this machine's clock
                command[2] = client.time()[0] - 60
            elif command[1].startswith(b"baft:roster:") and command[1].endswith(b":seen"):
                command[3] = client.time()[0] - 60
            client.execute_command(*command)
