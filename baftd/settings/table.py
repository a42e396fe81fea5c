"""The name, type, default, unit and description of every setting.

The `Settings` dataclass is the single source: `baftd config show`, the flags of `baftd start` and the settings
reference are generated from it.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import urlsplit

from baftd.settings.addresses import join_address, parse_address
from baftd.settings.network import parse_network
from baftd.settings.paths import parse_path
from baftd.settings.redis_url import redact_redis_url, validate_redis_url
from baftd.settings.units import (
    Every,
    format_duration,
    format_share,
    format_size,
    parse_duration,
    parse_every,
    parse_rate,
    parse_share,
    parse_size,
    parse_steps,
)

__all__ = ["SETTINGS", "Setting", "Settings", "default_run_dir", "default_state_dir", "is_auto_tier"]

T = TypeVar("T")

MAX_SOCKET_PATH = 106
"""Longest socket path in bytes: the 108 of `sockaddr_un`, minus the NUL and one byte that libzmq reserves."""


@dataclass(frozen=True)
class Setting:
    """The definition of one setting."""

    name: str
    kind: str
    """The form of a value: "path", "size", "duration", "interval", "steps", "number", or the choices."""
    parse: Callable[[Any], Any]
    """Converts a raw value. Raises `ValueError` with a message for the user."""
    default: Any
    """The default as text, or a function of the environment if it depends on the user."""
    default_text: str
    help: str
    reader: str
    """The process that reads the setting: "daemon", "trainer", "both", or "run" for `baftd run`."""
    show: Callable[[Any], str]

    @property
    def variable(self) -> str:
        """Name of the environment variable."""
        return f"BAFTD_{self.name.upper()}"

    @property
    def flag(self) -> str:
        """Name of the command-line flag."""
        return f"--{self.name.replace('_', '-')}"


def _setting(
    parse: Callable[[Any], T],
    default: str | Callable[[Mapping[str, str]], T],
    help: str,
    *,
    kind: str,
    reader: str = "daemon",
    default_text: str = "",
    show: Callable[[Any], str] = str,
) -> T:
    """Create a dataclass field with the setting's definition as its metadata."""
    meta = {
        "kind": kind,
        "parse": parse,
        "default": default,
        "default_text": default_text or (default if isinstance(default, str) else ""),
        "help": help,
        "reader": reader,
        "show": show,
    }
    if callable(default):
        factory = default
        return field(default_factory=lambda: factory(os.environ), metadata=meta)
    return field(default=parse(default), metadata=meta)


# ---------------------------------------------------------------- parsers without units


def _keyword(value: object) -> object:
    """Normalize case and surrounding whitespace for comparison with a keyword such as "auto".

    Blank text stays as it is: it must not pass for the empty value that turns a setting off.
    """
    return (value.strip().lower() or value) if isinstance(value, str) else value


def _optional_path(value: object) -> Path | None:
    return None if _keyword(value) in ("", "off") else parse_path(value)


def is_auto_tier(value: object) -> bool:
    """Return whether a raw `durable_dir` leaves the choice to baftd. An unset shell variable must not turn it off."""
    return _keyword(value) in ("", "auto")


def _durable_dir(value: object) -> Path | None:
    return None if is_auto_tier(value) else _optional_path(value)


def _boolean(value: object) -> bool:
    if isinstance(value, int) and value in (0, 1):
        return bool(value)
    if _keyword(value) in ("true", "yes", "on", "1"):
        return True
    if _keyword(value) in ("false", "no", "off", "0"):
        return False
    raise ValueError(f"{value!r} is neither true nor false")


def _boolean_or_auto(value: object) -> bool | None:
    if _keyword(value) == "auto":
        return None
    try:
        return _boolean(value)
    except ValueError:
        raise ValueError(f"{value!r} is not auto, true or false") from None


def _integer(low: int, high: int) -> Callable[[object], int]:
    def parse(value: object) -> int:
        if isinstance(value, str) and re.fullmatch(r"\s*-?[0-9]+\s*", value):
            value = int(value)
        if not isinstance(value, int) or isinstance(value, bool):
            raise ValueError(f"{value!r} is not an integer")
        if not low <= value <= high:
            raise ValueError(f"{value} is not between {low} and {high}")
        return value

    return parse


def _choice(*choices: str) -> Callable[[object], str]:
    def parse(value: object) -> str:
        if _keyword(value) not in choices:
            raise ValueError(f"{value!r} is not one of {', '.join(choices)}")
        return str(_keyword(value))

    return parse


def _log_level(value: object) -> str:
    return "warning" if _keyword(value) == "warn" else _choice("debug", "info", "warning", "error")(value)


def _audit(value: object) -> int:
    """Parse the audit period. "auto" is stored as -1."""
    return -1 if _keyword(value) == "auto" else _integer(0, 1 << 30)(value)


def _slots(value: object) -> int | str:
    if _keyword(value) == "auto":
        return "auto"
    try:
        return _integer(2, 16)(value)
    except ValueError as error:
        raise ValueError(f'{error}; expected "auto" or the number of slots per rank') from None


def _durable_keep(value: object) -> int | None:
    if _keyword(value) in ("auto", None):
        return None
    try:
        return _integer(1, 1 << 20)(value)
    except ValueError as error:
        raise ValueError(f'{error}; expected "auto" or the number of checkpoints') from None


def _steps_or_off(value: object) -> int:
    if _keyword(value) in ("off", "0", 0) and not isinstance(value, bool):
        return 0
    try:
        return parse_steps(value)
    except ValueError as error:
        raise ValueError(f'{error}, or "off"') from None


def _probe(value: object) -> int:
    """Parse the probe period. A period of 1 is rejected, since it would leave no snapshot to measure."""
    steps = _steps_or_off(value)
    if steps == 1:
        raise ValueError(f'{value!r} would leave every step without a snapshot; expected "2 steps" or more, or "off"')
    return steps


def _interval(value: object) -> Every | None:
    """Parse the snapshot interval, with None for "auto".

    A unit is required: a bare number could be steps or seconds.
    """
    if _keyword(value) in ("auto", None):
        return None
    try:
        return parse_every(value)
    except ValueError as error:
        raise ValueError(f'{error}, or "auto"') from None


def _size_or_off(value: object) -> int:
    return 0 if _keyword(value) == "off" else parse_size(value)


_SAVE_SIGNALS = ("SIGUSR1", "SIGUSR2", "SIGHUP", "SIGXCPU", "SIGURG")
"""The signals that schedulers send ahead of a time limit."""


def _save_signal(value: object) -> str:
    """Parse a signal name, with or without its "SIG" prefix."""
    if _keyword(value) in ("", "off"):
        return ""
    name = "SIG" + str(_keyword(value)).upper().removeprefix("SIG")
    if name not in _SAVE_SIGNALS:
        raise ValueError(f"{value!r} is not one of {', '.join(_SAVE_SIGNALS)} or off; SIGTERM always saves")
    return name


def _rate(value: object) -> int:
    return 0 if _keyword(value) == "off" else parse_rate(value)


def _copies_rate(value: object) -> int:
    """Parse the replication rate limit. All transfers share it, and a sender aborts one that is too slow."""
    rate = _rate(value)
    if 0 < rate < 4_000_000:
        raise ValueError(f"{value!r} is less than 4 MB/s; other nodes would abort such slow transfers")
    return rate


def _node(value: object) -> str:
    if not isinstance(value, str) or not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,252}", value):
        raise ValueError(f"{value!r} is not a valid node name; expected at most 253 letters, digits, '.', '_' and '-'")
    return value


def _users(value: object) -> tuple[int, ...]:
    """Parse user IDs from ["uid:1001", ...], "uid:1001,uid:1002" or ""."""
    items = [part for part in value.split(",") if part.strip()] if isinstance(value, str) else value
    if not isinstance(items, list | tuple):
        raise ValueError(f"{value!r} is not a list of users")
    users = []
    for item in items:
        match = re.fullmatch(r"\s*(?:uid:)?([0-9]{1,10})\s*", str(item)) if not isinstance(item, bool) else None
        if match is None or int(match[1]) >= (1 << 32) - 1:
            raise ValueError(f'{item!r} is not a user; expected "uid:1001"')
        users.append(int(match[1]))
    return tuple(dict.fromkeys(users))


_DEGREE = re.compile(r"[a-z]+=(?:[0-9]{1,9}|[a-z]+(?:-[a-z]+)*)")


def _parallel(value: object) -> str:
    """Parse degrees such as "tp=2,pp=2,dp=2". Their values are validated later, when the world size is known."""
    if _keyword(value) in ("", "off", None):
        return ""
    if not isinstance(value, str):
        raise ValueError(f'{value!r} is not a string such as "tp=2,pp=2,dp=2"')
    words = [word.strip() for word in value.lower().replace(";", ",").split(",") if word.strip()]
    for word in words:
        if not _DEGREE.fullmatch(word.replace(" ", "")):
            raise ValueError(f'{word!r} is invalid; expected degrees such as "tp=2,pp=2,dp=2"')
    return ",".join(word.replace(" ", "") for word in words)


def _redis(value: object) -> str:
    if _keyword(value) in ("", "off"):
        return ""
    return validate_redis_url(value)


def _object_store_url(value: object) -> str:
    """Parse the URL of an object store prefix, and return it without a trailing slash."""
    if _keyword(value) in ("", "off"):
        return ""
    parts = urlsplit(value) if isinstance(value, str) else None
    has_location = parts is not None and (parts.path.startswith("/") if parts.scheme == "file" else bool(parts.netloc))
    if parts is None or parts.scheme not in ("s3", "gs", "az", "file") or not has_location:
        raise ValueError(  # do not echo the value: it may contain a secret
            'invalid object store URL; expected "s3://bucket/prefix", "gs://bucket/prefix", '
            '"az://container/prefix" or "file:///directory"'
        )
    if "@" in parts.netloc or parts.query or parts.fragment or (parts.scheme == "file" and parts.netloc):
        raise ValueError(
            "an object store URL may contain only a bucket and a prefix; pass credentials in the environment"
        )
    names = [name for name in parts.path.split("/") if name]
    if any(name in (".", "..") or not re.fullmatch(r"[A-Za-z0-9._=+-]+", name) for name in names):
        raise ValueError("an object store prefix may contain only letters, digits, '.', '_', '=', '+', '-' and '/'")
    return f"{parts.scheme}://{'/'.join([parts.netloc, *names])}"


def _endpoint(value: object) -> str:
    if _keyword(value) in ("", "auto"):
        return ""
    parts = urlsplit(value) if isinstance(value, str) else None
    if parts is None or parts.scheme not in ("http", "https") or not parts.hostname or "@" in parts.netloc:
        raise ValueError('invalid endpoint; expected a URL such as "https://minio:9000", without credentials')
    return str(value).rstrip("/")


def _show_redis(value: str) -> str:
    """Format a Redis URL without its user name and password."""
    return redact_redis_url(value, keep_options=True) if value else "off"


def _label(value: object) -> str:
    if not isinstance(value, str) or not re.fullmatch(r"[A-Za-z0-9._/:-]{0,128}", value):
        raise ValueError(
            f"{value!r} is not a valid label; expected at most 128 letters, digits, '.', '_', '/', ':' and '-'"
        )
    return "" if value == "none" else value


def _durable_timeout(value: object) -> float:
    seconds = parse_duration(value)
    if seconds < 1:
        raise ValueError(f"{value!r} is less than 1 s")
    return seconds


def _lease(value: object) -> float:
    seconds = parse_duration(value)
    if not 1 <= seconds <= 3600:
        raise ValueError(f"{value!r} is not between 1 s and 1 h")
    return seconds


def _listen(value: object, parse: Callable[[str], tuple[str, int]] = parse_address) -> str:
    """Parse a listen address, or "auto"."""
    if not isinstance(value, str):
        raise ValueError(f'{value!r} is neither "auto" nor an address')
    if _keyword(value) in ("auto", ""):
        return "auto"
    return join_address(*parse(value))


def _http_listen(value: object) -> str:
    if _keyword(value) in ("", "off"):
        return ""
    try:
        return join_address(*parse_address(str(value)))
    except ValueError:
        raise ValueError(
            f'{value!r} is not a valid address; expected "off", "127.0.0.1:7413" (this node only) or "0.0.0.0:7413"'
        ) from None


def _finding_names(value: object) -> tuple[str, ...]:
    """Parse ["unsaved_state", ...], "unsaved_state:ema,loader_not_saved" or "none". Trainers know the valid names."""
    if _keyword(value) in ("", "none"):
        return ()
    items = value.split(",") if isinstance(value, str) else value
    if not isinstance(items, list | tuple) or not all(isinstance(item, str) and item.strip() for item in items):
        raise ValueError(f'{value!r} is not a list of findings; expected one such as "loader_not_saved"')
    return tuple(dict.fromkeys(item.strip() for item in items))


def _host_names(value: object) -> tuple[str, ...]:
    """Parse host names from ["a.example.com", ...], "a.example.com,b.example.com" or "none"."""
    if _keyword(value) in ("", "none"):
        return ()
    items = value.split(",") if isinstance(value, str) else value
    if not isinstance(items, list | tuple):
        raise ValueError(f"{value!r} is not a list of host names")
    for item in items:
        if not isinstance(item, str) or not re.fullmatch(r"[A-Za-z0-9._-]{1,253}", item.strip()):
            raise ValueError(f'{item!r} is not a host name; expected one such as "baftd.example.com", without a port')
    return tuple(dict.fromkeys(item.strip().lower() for item in items))


# ---------------------------------------------------------------- defaults that depend on the user


def default_run_dir(environ: Mapping[str, str]) -> Path:
    """Return /run/baftd for root, else $XDG_RUNTIME_DIR/baftd, else a per-user directory under /run/user or /tmp."""
    if os.geteuid() == 0:
        return Path("/run/baftd")
    runtime = environ.get("XDG_RUNTIME_DIR", "")
    if os.path.isabs(runtime):
        return Path(runtime) / "baftd"
    runtime = f"/run/user/{os.geteuid()}"
    return Path(runtime) / "baftd" if os.path.isdir(runtime) else Path(f"/tmp/baftd-{os.geteuid()}")


def default_state_dir(environ: Mapping[str, str]) -> Path:
    """Return /var/lib/baftd for root, else $XDG_STATE_HOME/baftd, else ~/.local/state/baftd."""
    if os.geteuid() == 0:
        return Path("/var/lib/baftd")
    state = environ.get("XDG_STATE_HOME", "")
    return Path(state) / "baftd" if os.path.isabs(state) else Path("~/.local/state/baftd").expanduser()


def _default_node(environ: Mapping[str, str]) -> str:
    name = re.sub(r"[^A-Za-z0-9._-]+", "-", socket.gethostname()).lstrip("._-")
    return name or "localhost"


def _show_size(value: int) -> str:
    return format_size(value)


def _show_boolean_or_auto(value: bool | None) -> str:
    return "auto" if value is None else _show_boolean(value)


def _show_boolean(value: bool) -> str:
    return "true" if value else "false"


def _show_off(value: object) -> str:
    return str(value) if value else "off"


# ---------------------------------------------------------------- the table


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The validated settings of one process. `Settings()` has the defaults; `load_settings` reads all sources."""

    run_dir: Path = _setting(
        parse_path, default_run_dir, "directory for the daemon's socket, lock and log (mode 0700)",
        kind="path", reader="both", default_text="`$XDG_RUNTIME_DIR/baftd`; root: `/run/baftd`",
    )  # fmt: skip
    state_dir: Path = _setting(
        parse_path, default_state_dir, "directory for job history and manifests; must survive a reboot",
        kind="path", reader="both", default_text="`~/.local/state/baftd`; root: `/var/lib/baftd`",
    )  # fmt: skip
    shm_dir: Path = _setting(
        parse_path, "/dev/shm", "tmpfs for the slots (snapshot buffers); in a trainer's container, where it is mounted",
        kind="path", reader="both",
    )  # fmt: skip
    node: str = _setting(_node, _default_node, "name of this node", kind="name", default_text="host name")
    redis: str = _setting(
        _redis, "",
        "Redis server that coordinates several nodes (redis://, rediss://, unix:// or "
        "redis[s]+sentinel://HOST:PORT,.../SERVICE); off: single node. "
        "Migrate existing single-node jobs with `baftd adopt`",
        kind="address or off", default_text="off", show=_show_redis,
    )  # fmt: skip
    redis_password_file: Path | None = _setting(
        _optional_path, "", "file with the password for `redis`, instead of a password in the URL",
        kind="path or off", default_text="off", show=_show_off,
    )  # fmt: skip
    redis_sentinel_password_file: Path | None = _setting(
        _optional_path, "", "file with the password of the Sentinels in `redis`; off: they require none",
        kind="path or off", default_text="off", show=_show_off,
    )  # fmt: skip
    redis_ca: Path | None = _setting(
        _optional_path, "", "CA certificate for Redis servers and Sentinels with TLS; off: use the system's CAs",
        kind="path or off", default_text="off", show=_show_off,
    )  # fmt: skip
    node_lease: float = _setting(
        _lease, "10 s", "time without a heartbeat after which a node is considered lost",
        kind="duration", show=format_duration,
    )  # fmt: skip
    domain: str = _setting(
        _label, "", "failure domain of this node, such as its rack, power supply or switch",
        kind="label", default_text="none", show=lambda label: label or "none",
    )  # fmt: skip
    listen: str = _setting(
        _listen, "auto",
        "address on which other nodes' daemons connect; auto: port 7411 on the interface that reaches `redis`, or a "
        "random loopback port if there are no keys or Redis is on loopback or a Unix socket",
        kind="auto or address",
    )  # fmt: skip
    bulk_listen: str = _setting(
        lambda value: _listen(value, parse_network), "auto",
        'interface, subnet or address for shard transfers between nodes, such as "ib0:7412" or "10.1.0.0/16", '
        "independent of `listen`; auto: port 7412 on the interface that reaches `redis`, or a random loopback port if "
        "there are no keys or Redis is on loopback or a Unix socket",
        kind="auto or address",
    )  # fmt: skip
    bulk_tls: bool = _setting(
        _boolean, "true",
        "encrypt shard transfers between nodes that have keys; must match on all nodes; false: use less CPU, but "
        "anyone on the network can read and forge checkpoints",
        kind="true or false", show=_show_boolean,
    )  # fmt: skip
    keys_dir: Path | None = _setting(
        lambda value: None if _keyword(value) in ("auto", "") else parse_path(value), "auto",
        "directory for this node's key (`baftd keygen`) and for `allowed`, the list of all nodes' keys",
        kind="path", default_text="`<state_dir>/.keys`", show=lambda path: str(path or "auto"),
    )  # fmt: skip
    clients: tuple[int, ...] = _setting(
        _users, "", 'other users whose trainers may connect, such as `["uid:1001"]`',
        kind="users", default_text="none",
        show=lambda users: ", ".join(f"uid:{user}" for user in users) or "none",
    )  # fmt: skip
    http_listen: str = _setting(
        _http_listen, "", 'address for the web page, /metrics, /healthz and /readyz, such as "127.0.0.1:7413"',
        kind="address or off", default_text="off", show=_show_off,
    )  # fmt: skip
    http_page: bool | None = _setting(
        _boolean_or_auto, "auto",
        "serve the web page, which shows error messages, and not only metrics and probes; auto: only to localhost, "
        "unless `http_allowed_hosts` is set",
        kind="auto, true or false", show=_show_boolean_or_auto,
    )  # fmt: skip
    http_allowed_hosts: tuple[str, ...] = _setting(
        _host_names, "",
        "further host names under which the web page is served, such as that of a reverse proxy; IP addresses, "
        "localhost and this node's name are always allowed",
        kind="names", default_text="none", show=lambda names: ", ".join(names) or "none",
    )  # fmt: skip

    interval: Every | None = _setting(
        _interval, "auto",
        "steps or time between in-memory snapshots; auto: the shortest interval within `overhead_budget`",
        kind="auto or interval", show=lambda interval: "auto" if interval is None else str(interval),
    )  # fmt: skip
    overhead_budget: float = _setting(
        parse_share, "1 %", "maximum increase in step time due to snapshots and replication",
        kind="share", reader="both", show=format_share,
    )  # fmt: skip
    overhead_probe: int = _setting(
        _probe, "64 steps",
        "with `interval` auto, skip the snapshot of one random step in this many, to measure the overhead",
        kind="steps or off", show=lambda steps: str(Every(steps=steps)) if steps else "off",
    )  # fmt: skip
    slots: int | str = _setting(
        _slots,
        "auto",
        "snapshot buffers per rank; auto: two, and more while a durable write or a replication needs them",
        kind="auto or number",
    )
    redundancy: str = _setting(
        _choice("auto", "replicas", "peer", "parity", "none"), "auto",
        "how shards are replicated to other nodes; auto: send the tensors that the other node does not hold itself; "
        "replicas: use only nodes that hold the same tensors; peer: send full shards; parity: store the XOR of a "
        "group's shards, which is smaller and survives one failure per group; none: replicate no tensors, and on a "
        "single node save duplicated ranges only once",
        kind="auto, replicas, peer, parity or none",
    )  # fmt: skip
    deduplicate: str = _setting(
        _choice("auto", "always", "never"), "auto",
        "save tensors that several ranks hold only once; auto: when full copies exceed the memory or "
        "`overhead_budget`, or with `redundancy` none on a single node",
        kind="auto, always or never",
    )  # fmt: skip
    parity_group: int = _setting(_integer(2, 64), "4", "maximum nodes per parity group", kind="number")
    copies: int = _setting(_integer(1, 16), "1", "peer replicas of each node's shards", kind="number")
    copies_every: float = _setting(
        parse_duration, "2 s", "minimum time between replications of a job's shards",
        kind="duration", show=format_duration,
    )  # fmt: skip
    copies_rate: int = _setting(
        _copies_rate, "off",
        'rate limit for receiving replicas from other nodes; at least "4 MB/s"',
        kind="size/s or off", show=lambda rate: f"{format_size(rate)}/s" if rate else "off",
    )  # fmt: skip
    memory_limit: int = _setting(
        _size_or_off, "off",
        "maximum shared memory for the slots, replicas and parity of all jobs on this node; off: whatever is free",
        kind="size or off", show=lambda size: format_size(size) if size else "off",
    )  # fmt: skip
    memory_reserve: int = _setting(
        parse_size, "16 MiB", "space that slots leave free in `shm_dir` and in memory", kind="size", show=_show_size
    )
    memory_retention: float = _setting(
        parse_duration, "24 h", "how long slots of a crashed or unfinished job are kept",
        kind="duration", show=format_duration,
    )  # fmt: skip

    durable_dir: Path | None = _setting(
        _durable_dir, "auto",
        "directory for durable checkpoints; auto: the tier that this node used last, or else "
        "`<state_dir>/.checkpoints`; off: no durable directory",
        kind="path, auto or off", show=_show_off,
    )  # fmt: skip
    durable_url: str = _setting(
        _object_store_url, "",
        "object store prefix shared by all nodes, instead of `durable_dir`, such as `s3://bucket/prefix`; also gs://, "
        "az:// and file://. Credentials and region come from the provider's usual sources",
        kind="address or off", default_text="off", show=_show_off,
    )  # fmt: skip
    durable_endpoint: str = _setting(
        _endpoint, "auto", 'custom endpoint for `durable_url`, such as "https://minio:9000"',
        kind="auto or address", show=lambda address: address or "auto",
    )  # fmt: skip
    durable_timeout: float = _setting(
        _durable_timeout, "30 min",
        "how long commands such as `baftd pin` wait for the durable tier; any value that you set also limits the total "
        "time of each shard's upload to `durable_url`, after which its step is aborted",
        kind="duration", default_text="`30 min` without progress", show=format_duration,
    )  # fmt: skip
    durable_every: Every = _setting(parse_every, "10 min", "steps or time between durable checkpoints", kind="interval")
    durable_keep: int | None = _setting(
        _durable_keep, "auto",
        "number of recent durable checkpoints to keep; auto: 3 and, while there is space, those that were requested "
        "and one from about an hour and a day ago",
        kind="auto or number", show=lambda count: str(count or "auto"),
    )  # fmt: skip
    durable_keep_every: int = _setting(
        _steps_or_off, "off", "also keep the first durable checkpoint at or after each multiple of this step",
        kind="steps or off", show=lambda steps: str(Every(steps=steps)) if steps else "off",
    )  # fmt: skip
    abandoned_retention: float = _setting(
        parse_duration, "7 days", "how long durable checkpoints abandoned by a rollback are kept",
        kind="duration", show=format_duration,
    )  # fmt: skip
    divergence_check: bool = _setting(
        _boolean, "true", "mark checkpoints whose tensors have turned NaN or infinite, and keep the newest finite one",
        kind="true or false", show=_show_boolean,
    )  # fmt: skip
    durable_readback: bool = _setting(
        _boolean,
        "false",
        "read back and verify each durable shard before committing it",
        kind="true or false",
        show=_show_boolean,
    )
    durable_incremental: bool = _setting(
        _boolean, "false",
        "write only the bytes that changed since an earlier durable checkpoint; such shards are not safetensors files",
        kind="true or false", show=_show_boolean,
    )  # fmt: skip
    durable_rate: int = _setting(
        _rate, "off", 'rate limit for writes to the durable tier, such as "500 MB/s"',
        kind="size/s or off", show=lambda rate: f"{format_size(rate)}/s" if rate else "off",
    )  # fmt: skip

    connect_timeout: float = _setting(
        parse_duration, "60 s", "how long `resume()` and `baftd run` wait for a daemon to answer",
        kind="duration", reader="trainer", show=format_duration,
    )  # fmt: skip
    rendezvous_timeout: float = _setting(
        parse_duration, "5 min", "how long a starting job waits for all of its ranks",
        kind="duration", reader="both", show=format_duration,
    )  # fmt: skip
    restore_wait: float = _setting(
        parse_duration, "60 s",
        "how long a restarted job waits for the previous run to exit before `resume()` raises `TryAgain`",
        kind="duration", reader="both", show=format_duration,
    )  # fmt: skip
    declare_timeout: float = _setting(
        parse_duration, "5 min",
        "how long a trainer waits for its slots to be allocated; any value that you set limits the total time",
        kind="duration", reader="trainer", default_text="`5 min` without progress", show=format_duration,
    )  # fmt: skip
    exit_wait: float = _setting(
        parse_duration, "20 s",
        "how long a trainer that exits early (SIGTERM, an error) waits for its newest step to be saved",
        kind="duration", reader="trainer", show=format_duration,
    )  # fmt: skip
    on_demand: bool = _setting(
        _boolean, "true",
        "keep each finished step ready to be saved after a signal, an exception or a rank's death, at any `interval`",
        kind="true or false", reader="trainer", show=_show_boolean,
    )  # fmt: skip
    save_signal: str = _setting(
        _save_signal, "off", "signal on which a trainer saves its newest step and continues, such as SIGUSR1",
        kind="signal or off", reader="trainer", show=_show_off,
    )  # fmt: skip
    strict: bool = _setting(
        _boolean, "false", "raise in the training loop instead of skipping a snapshot with a warning",
        kind="true or false", reader="trainer", show=_show_boolean,
    )  # fmt: skip
    accept: tuple[str, ...] = _setting(
        _finding_names, "",
        "findings that do not stop a job, because the script handles them or you take their risk",
        kind="names", reader="trainer", default_text="none", show=lambda names: ", ".join(names) or "none",
    )  # fmt: skip
    audit: int = _setting(
        _audit, "auto",
        "compare every N-th snapshot with the live state, byte by byte; 0: never; auto: the first, then occasionally",
        kind="auto or number", reader="trainer", show=lambda every: "auto" if every < 0 else str(every),
    )  # fmt: skip
    device_staging: int = _setting(
        _size_or_off, "off",
        "device memory per rank for staging snapshots that take longer to copy than a forward and backward pass",
        kind="size or off", reader="trainer", show=lambda size: format_size(size) if size else "off",
    )  # fmt: skip
    device_skip_frozen: bool = _setting(
        _boolean, "false",
        "transfer frozen weights from an accelerator only once; unsafe if the script writes them through `.data`",
        kind="true or false", reader="trainer", show=_show_boolean,
    )  # fmt: skip
    launch_callback: bool | None = _setting(
        _boolean_or_auto, "auto",
        "MindSpore graphs and `jit`: copy during the next step; auto: where `baftd selftest` has passed",
        kind="auto, true or false", reader="trainer", show=_show_boolean_or_auto,
    )  # fmt: skip
    engine: str = _setting(
        _choice("auto", "native", "python"), "auto", "copy engine; auto: native if its extension was built",
        kind="auto, native or python", reader="trainer",
    )  # fmt: skip

    parallel: str = _setting(
        _parallel, "", 'parallelism degrees of the job, such as `"tp=2,pp=2,dp=2"`, if not passed to `attach()`',
        kind="degrees or off", reader="trainer", default_text="off", show=_show_off,
    )  # fmt: skip

    log_level: str = _setting(
        _log_level, "info", "minimum level of the daemon's log",
        kind="debug, info, warning or error",
    )  # fmt: skip
    log_format: str = _setting(_choice("logfmt", "json"), "logfmt", "format of the daemon's log", kind="logfmt or json")

    unattended: bool = _setting(
        _boolean, "false", "end hangs, roll back a divergence, wait out an outage and try spares without an operator",
        kind="true or false", reader="run", show=_show_boolean,
    )  # fmt: skip
    compile_cache: Path | None = _setting(
        _optional_path, "", "directory in which restarts and spares find the code that the job has compiled",
        kind="path or off", reader="run", default_text="off", show=_show_off,
    )  # fmt: skip
    device_copy_gaps: bool | None = _setting(
        _boolean_or_auto, "auto",
        "leave gaps in a snapshot's copy for reads such as `loss.item()`; auto: where they are known to help",
        kind="auto, true or false", reader="trainer", show=_show_boolean_or_auto,
    )  # fmt: skip

    origins: Mapping[str, str] = field(default_factory=dict, repr=False, compare=False)
    """The origin of each value ("--node", "BAFTD_NODE", "./baftd.toml:3") by setting name. Defaults are omitted."""

    @property
    def socket(self) -> Path:
        """The daemon's control socket."""
        return self.run_dir / "baftd.sock"

    @property
    def keys(self) -> Path:
        """The key directory. Its default name is not a valid job name, so it cannot collide with a job's directory."""
        return self.keys_dir or self.state_dir / ".keys"

    @property
    def default_durable_dir(self) -> Path:
        """The durable tier of a node that has used no other. Nodes that share `state_dir` share it too."""
        return self.state_dir / ".checkpoints"

    @property
    def is_tier_automatic(self) -> bool:
        """Whether the durable tier is neither named nor off, so that `select_durable_tier` has yet to choose it."""
        return not self.durable_place and self.origin("durable_dir") == "default"

    @property
    def is_tier_off(self) -> bool:
        """Whether the user has turned the durable tier off."""
        return not self.durable_place and not self.is_tier_automatic

    @property
    def durable_place(self) -> str:
        """The directory or object store URL of the durable tier, or "" if it is off or `is_tier_automatic`."""
        return self.durable_url or str(self.durable_dir or "")

    @property
    def first_interval(self) -> int:
        """The number of steps between snapshots before any measurement."""
        return self.interval.steps or 1 if self.interval is not None else 1

    def origin(self, name: str) -> str:
        """Return the flag, variable or "file:line" that set the setting `name`, or "default"."""
        return self.origins.get(name, "default")

    def shown(self, name: str) -> str:
        """Return the value of the setting `name` as text that its parser accepts."""
        if name == "durable_dir" and self.is_tier_automatic:
            return "auto"
        return SETTINGS[name].show(getattr(self, name))


SETTINGS: Mapping[str, Setting] = {
    entry.name: Setting(name=entry.name, **entry.metadata) for entry in fields(Settings) if entry.metadata
}
"""All settings by name, in display order."""
