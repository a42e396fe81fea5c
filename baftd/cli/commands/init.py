"""Write the settings, the secrets and a Redis configuration for a cluster into the current directory.

Run it once, on the host that will run Redis, or name that host with --redis rediss://HOST:PORT.
Redis gets a TLS certificate, unless you pass --no-redis-tls.
Checkpoints go to ./checkpoints unless you choose a durable tier. The secrets and the data are
added to .gitignore. No other existing file is changed.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import secrets
import socket
import tempfile
from pathlib import Path

import msgspec

from baftd.cli.common.gitignore import ignore_in_git
from baftd.cli.common.options import add_settings, resolve_settings
from baftd.cli.common.render import print_line
from baftd.cli.doctor.secrets import check_secrets
from baftd.errors import UsageError
from baftd.limits import SETTINGS_FILE
from baftd.peers.certificate import make_certificate, read_certificate
from baftd.settings import Settings, load_settings
from baftd.settings.addresses import join_address
from baftd.settings.durable_tier import TierRecord, read_record
from baftd.settings.redis_url import redis_endpoints
from baftd.settings.table import SETTINGS
from baftd.storage.filesystem.initialized import initialized_store, record_path
from baftd.storage.filesystem.store_id import store_identity
from baftd.system.input_files import read_limited
from baftd.system.interfaces import list_interfaces
from baftd.text.parsing import decode_text

_TOML, _CONF = Path("baftd.toml"), Path("redis.conf")
_REDIS_DATA = Path("redis-data")
_REDIS_KEY = Path("redis-key.pem")
"""The server's private key and its certificate. One file cannot end up with halves from two concurrent runs."""
_REDIS_CA = Path("redis-ca.pem")
_REQUIRED = ("redis", "redis_password_file", "keys_dir")
_DEFAULT_PORT = 6379
_DURABLE = ("durable_dir", "durable_url")
_KEPT = "No file is overwritten: correct or remove it, or use an empty directory."
_TLS_ADVICE = (
    "If it rejects `tls-port`, it was built without TLS. Install another build, or on a network that you trust,\n"
    "remove baftd.toml and redis.conf and repeat this command with --no-redis-tls."
)
_NO_TLS_WARNING = (
    "It does not use TLS, so anyone on the network can read its password. To change that, stop Redis and the daemons,\n"
    "move baftd.toml and redis.conf away, run `baftd init`, and copy your own settings back."
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd init`."""
    add_settings(parser, ["redis", *_DURABLE])
    parser.add_argument(
        "--no-redis-tls",
        action="store_true",
        help="configure Redis without TLS; anyone on the network can then read its password",
    )


def run(arguments: argparse.Namespace) -> int:
    """Create the missing files. Each is derived from what is on disk, so repeated and concurrent runs agree."""
    try:
        settings = _write_settings(resolve_settings(arguments), no_tls=arguments.no_redis_tls)
        _write_gitignore(settings)  # before any secret exists
        host = _write_redis_files(settings)
        for finding in check_secrets(settings):
            print_line(f"warning: {finding.text}. {finding.advice}")
        _write_keys(settings.keys)
        _record_store(settings)
    except OSError as error:
        problem = f"cannot read or create {error.filename2 or error.filename or 'the files'}: {error.strerror}."
        raise UsageError(problem, hint="Check that path, or use an empty directory that you own.") from error
    print(f"\nOn {host}, start Redis in this directory:\n    redis-server redis.conf")
    print(_TLS_ADVICE if _has_tls(settings.redis) else _NO_TLS_WARNING)
    print("On every node, start the job in this directory, or in a copy at the same path:")
    flag = "" if "unattended" in settings.origins else " --unattended"
    print(f"    baftd run{flag} --job NAME --nnodes N -- torchrun --nproc-per-node 8 train.py")
    return 0


def _write_settings(given: Settings, *, no_tls: bool) -> Settings:
    """Create baftd.toml from the given settings and the defaults, and return what it contains."""
    here = Path.cwd()
    chosen = {name: given.shown(name) for name in (*_REQUIRED, *_DURABLE) if name in given.origins}
    url = _redis_url(given, no_tls=no_tls)
    if "redis" in chosen:
        chosen["redis"] = url
    required = (url, given.redis_password_file or here / "redis-password", given.keys_dir or here / "keys")
    durable = {name: chosen[name] for name in _DURABLE if name in chosen} or {"durable_dir": str(here / "checkpoints")}
    values = {**dict(zip(_REQUIRED, required, strict=True)), **durable}
    if _has_tls(url):
        values["redis_ca"] = given.redis_ca or here / _REDIS_CA
    if "compile_cache" not in given.origins:
        values["compile_cache"] = here / "compile-cache"
    elif given.compile_cache is not None:
        values["compile_cache"] = given.compile_cache
    lines = {name: f"{name} = {json.dumps(str(value), ensure_ascii=False)}" for name, value in values.items()}
    text = "".join(f"{line}\n" for line in lines.values()).replace("\x7f", r"\u007f")
    if re.search("[\ud800-\udfff]", text):
        raise UsageError("baftd.toml cannot hold a path that is not valid UTF-8.", hint="Use another directory.")
    if given.unattended or "unattended" not in given.origins:
        text += "unattended = true\n"
    _create(_TOML, text, mode=0o644)
    stored = load_settings(environ={})
    needed = (*_REQUIRED, "redis_ca") if _has_tls(url) else _REQUIRED
    if missing := [lines[name] for name in needed if not getattr(stored, name)]:
        raise UsageError("baftd.toml exists, but not for a cluster.", hint=f"Add these lines: {'; '.join(missing)}")
    if conflicts := [given.origin(name) for name, value in chosen.items() if stored.shown(name) != value]:
        raise UsageError(f"baftd.toml disagrees with {' and '.join(conflicts)}.", hint=_KEPT)
    if stored.durable_dir == here / "checkpoints":  # another one may be on a file system that only the nodes mount
        stored.durable_dir.mkdir(mode=0o700, exist_ok=True)
    return stored


def _redis_url(given: Settings, *, no_tls: bool) -> str:
    """Return the server's URL. It has TLS unless the user, or an existing file, says otherwise."""
    ports = _configured_ports()
    url = given.redis or f"redis://{join_address(_own_address(), next(iter(ports.values()), _DEFAULT_PORT))}"
    if not re.fullmatch(r"rediss?://([\w.-]+|\[[0-9A-Fa-f:.]+\])(:[1-9]\d*)?(/\d?)?", url, re.ASCII):
        hint = "For Sentinel or a server that exists, write baftd.toml yourself and run `baftd keygen --shared`."
        raise UsageError("`baftd init` configures only a Redis address of the form rediss://HOST:PORT.", hint=hint)
    if _has_tls(url):
        if no_tls:
            raise UsageError(f"--no-redis-tls disagrees with rediss:// in {given.origin('redis')}.", hint=_KEPT)
        return url
    written = load_settings(environ={}).redis if _TOML.exists() else ""
    is_plain_already = not _has_tls(written) if written else list(ports) == ["port"]
    if no_tls or is_plain_already:
        return url
    if given.origin("redis") == SETTINGS["redis"].variable:  # It would override baftd.toml in later commands.
        hint = "Write rediss:// there, or pass --no-redis-tls."
        raise UsageError(f"{given.origin('redis')} names a server without TLS.", hint=hint)
    return url.replace("redis://", "rediss://", 1)


def _has_tls(url: str) -> bool:
    return url.startswith("rediss://")


def _configured_ports() -> dict[str, int]:
    """Return the ports that an existing redis.conf opens, by directive, with the one for TLS first."""
    if not os.path.lexists(_CONF):
        return {}
    values = {"tls-port": _read_directive("tls-port"), "port": _read_directive("port") or str(_DEFAULT_PORT)}
    return {directive: int(value) for directive, value in values.items() if value.isdecimal() and int(value)}


def _record_store(settings: Settings) -> None:
    """Make `durable_dir` a store if it exists here, and record that, so that no node takes a missing mount for it."""
    directory, path = settings.durable_dir, record_path(settings)
    if directory is None or initialized_store(settings) is not None or not os.access(directory, os.W_OK | os.X_OK):
        return
    if read_record(path) is not None:  # it is about an earlier durable_dir
        path.unlink(missing_ok=True)
    record = TierRecord(1, str(directory), store_identity(directory, node=settings.node), "")
    _create(path, f"{msgspec.json.encode(record).decode()}\n", mode=0o644)


def _write_gitignore(settings: Settings) -> None:
    secret_files = (_CONF, _REDIS_KEY, settings.redis_password_file, settings.keys / "node.key")
    data = (_REDIS_DATA, settings.durable_dir, record_path(settings), settings.compile_cache)
    if ignore_in_git(Path(), filter(None, (*secret_files, *data))):
        print_line("added the secrets and the data to .gitignore")


def _own_address() -> str:
    """Return an address for other nodes. The host's name would not do where it resolves to loopback, as on Debian."""
    interfaces = sorted(list_interfaces(), key=lambda interface: socket.if_nametoindex(interface.name))
    found = [str(address) for interface in interfaces for address in interface.addresses if not address.is_loopback]
    if not found:
        raise UsageError("this host has no network address.", hint="Pass --redis rediss://HOST:PORT.")
    preferred = _read_directive("bind").split()
    with contextlib.suppress(OSError):  # the name does not resolve
        preferred.append(socket.gethostbyname(socket.gethostname()))
    return next((address for address in preferred if address in found), found[0])


def _write_redis_files(settings: Settings) -> str:
    """Create the password file, the certificate and redis.conf, and return the server's host."""
    [(host, port)] = redis_endpoints(settings.redis)
    path, data = settings.redis_password_file, Path.cwd() / _REDIS_DATA
    assert path is not None
    password = _create(path, f"{_read_directive('requirepass') or secrets.token_hex(32)}\n").strip()
    if not password:
        raise UsageError(f"{path} is empty.", hint=_KEPT)
    data.mkdir(mode=0o700, exist_ok=True)
    is_address = re.fullmatch(r"localhost|[\d.]+|.*:.*", host)
    is_shared = _may_share_file_system(data, settings.durable_dir)
    port_directive, listen = "port", f"port {port}\n"
    if _has_tls(settings.redis):
        _write_certificate(host, settings.redis_ca)
        key = _quote(Path.cwd() / _REDIS_KEY)
        port_directive = "tls-port"
        listen = f"port 0\ntls-port {port}\ntls-cert-file {key}\ntls-key-file {key}\ntls-auth-clients no\n"
    _create(
        _CONF,
        f"bind {host if is_address else '* -::*'}\n{listen}requirepass {_quote(password)}\ndir {_quote(data)}\n"
        f"appendonly {'no' if is_shared else 'yes'}\n"
        'save ""\nmaxmemory-policy noeviction\ndaemonize yes\npidfile redis.pid\nlogfile redis.log\n',
    )
    if (_read_directive("requirepass"), _configured_ports().get(port_directive)) != (password, port):
        raise UsageError(f"redis.conf must have {port_directive} {port} and the password in {path}.", hint=_KEPT)
    if not {host, "*", "0.0.0.0", "::", "::*"} & set((_read_directive("bind") or "*").split()) and is_address:
        raise UsageError(f"redis.conf does not bind {host}, the address in baftd.toml.", hint=_KEPT)
    if is_shared and (_read_directive("appendonly"), _read_directive("dir")) == ("yes", str(data)):
        print_line(
            "warning: Redis may keep its data on the checkpoints' file system, and no job can restart while that is "
            "full. In redis.conf, set `appendonly no`, or set `dir` to a directory on another disk."
        )
    return host


def _write_certificate(host: str, ca: Path | None) -> None:
    """Create the server's key, and the public copy of its certificate that clients trust."""
    assert ca is not None
    certificate = read_certificate(_create(_REDIS_KEY, make_certificate(host).secret.decode()).encode(), host)
    if certificate is None:
        hint = f"Remove it and {ca} to get new ones."
        raise UsageError(f"{_REDIS_KEY} does not hold a key and its certificate for {host}.", hint=hint)
    trusted = _create(ca, certificate.public_pem, mode=0o644)
    if "".join(certificate.public_pem.split()) not in "".join(trusted.split()):
        raise UsageError(f"{ca} does not hold the certificate in {_REDIS_KEY}.", hint=_KEPT)


def _may_share_file_system(data: Path, durable_dir: Path | None) -> bool:
    """Return whether checkpoints could fill the disk of `data`. Redis rejects writes while it cannot append there."""
    if durable_dir is None:
        return False
    return not os.path.exists(durable_dir) or durable_dir.stat().st_dev == data.stat().st_dev


def _quote(text: str | Path) -> str:
    return '"' + re.sub(rb'[^ -~]|["\\]', lambda byte: b"\\x%02x" % ord(byte[0]), os.fsencode(text)).decode() + '"'


def _read_directive(name: str) -> str:
    """Return the unquoted value of a directive in redis.conf, or "" if there is none."""
    text = read_limited(_CONF, SETTINGS_FILE) if os.path.lexists(_CONF) else b""
    value: bytes = [b"", *re.findall(rb"(?im)^[ \t]*%b[ \t]+(.*)" % name.encode(), text)][-1].strip()
    if value.startswith(b'"'):
        value = value.decode("unicode_escape", "replace").encode("latin-1", "replace")
    return decode_text(value[1:-1] if value.startswith((b'"', b"'")) else value, str(_CONF))


def _write_keys(directory: Path) -> None:
    """Create a key that all nodes share, and its allowlist."""
    from baftd.wire.keys import ANY_NODE, load_keys, read_allowed

    allowed = directory / "allowed"
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not os.path.lexists(allowed) or (directory / "node.key").exists():  # an existing list would lack a new key
        _create(directory / "node.key", f"{secrets.token_hex(32)}\n")  # any 32 bytes are a Curve25519 secret key
    if (keys := load_keys(directory)) is not None:
        _create(allowed, f"{ANY_NODE} {keys.public}\n", mode=0o644)
    if keys is None or read_allowed(allowed)[0].get(keys.public) != ANY_NODE:
        raise UsageError(f"{allowed} does not allow node.key for every node.", hint="Run `baftd keygen --shared`.")


def _create(path: Path, text: str, mode: int = 0o600) -> str:
    """Create a file atomically unless its name is taken, even by a dangling symlink. Return what it then contains."""
    outcome = "kept"
    if not os.path.lexists(path):
        with tempfile.NamedTemporaryFile(dir=path.parent, prefix=f".{path.name}.") as new:
            new.write(text.encode())
            new.flush()
            os.fchmod(new.fileno(), mode)
            os.fsync(new.fileno())
            with contextlib.suppress(FileExistsError):  # a concurrent run was first
                os.link(new.name, path)
                outcome = "wrote"
    found = decode_text(read_limited(path, SETTINGS_FILE), str(path))
    print_line(f"{outcome} {os.path.relpath(path)}{' (secret)' if mode == 0o600 else ''}")
    return found
