"""Structured logging on top of the standard `logging` module: one line per event.

    log = get_logger("daemon").bind(job="gpt", rank=3)
    log.info("sealed", step=1200, bytes=4096)

    2025-01-31T12:00:00.123Z level=info room=daemon event=sealed job=gpt rank=3 step=1200 bytes=4096

`room` is the component that logged the event. The loggers are the standard `baftd.<room>` loggers, so a trainer keeps
its own logging configuration. Without one, only warnings and errors reach stderr. Its handlers receive each event as a
sentence. The daemon calls `configure` once, and writes logfmt, as above, or JSON.
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
import os
import queue
import re
import sys
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from baftd.telemetry.daemon_events import LEADS
from baftd.telemetry.sentences import format_line
from baftd.text.display import format_json

if TYPE_CHECKING:
    _StreamHandler = logging.StreamHandler[TextIO]
else:
    _StreamHandler = logging.StreamHandler  # cannot be subscripted before 3.11

__all__ = ["LEVELS", "Logger", "configure", "get_logger"]

LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
_LEVEL_NAMES = {number: name for name, number in LEVELS.items()}

warning_observer: Callable[[str, Mapping[str, object]], None] | None = None
"""Receives the name and fields of every warning and error, whatever the application's logging configuration."""

_FIRST = ("job", "rank", "step")
"""Fields that always come first, in this order, so that lines are easy to compare."""

_WRITE_TIMEOUT = 0.5
_MAX_QUEUED = 10_000
"""Lines that are kept while the destination hangs. Later ones are dropped."""

_PLAIN = re.compile(r"[^\s\"=\\\x00-\x1f\x7f]+")


class _Event:
    """The message of a log record, rendered only if a handler needs it."""

    __slots__ = ("fields", "level", "name", "room")

    def __init__(self, level: str, room: str, name: str, fields: Mapping[str, object]) -> None:
        self.level = level
        self.room = room
        self.name = name
        self.fields = fields

    def __str__(self) -> str:
        """Return the text for the application's handlers: a sentence, or logfmt if structured logs were asked for."""
        if os.environ.get("BAFTD_LOG_FORMAT"):
            return _logfmt({"room": self.room, "event": self.name, **self.fields})
        return format_line(self.level, self.name, _plain(self.fields))


class Logger:
    """Logs the events of one component (`room`). Thread-safe, and never raises because of a field's value."""

    __slots__ = ("_bound", "_logger", "_room")

    def __init__(self, room: str, bound: Mapping[str, object] | None = None) -> None:
        self._room = room
        self._bound = dict(bound or {})
        self._logger = logging.getLogger(f"baftd.{room}")

    def bind(self, **fields: object) -> Logger:
        """Return a logger that adds `fields` to every event."""
        return Logger(self._room, {**self._bound, **fields})

    def event(self, name: str, /, *, level: str = "info", **fields: object) -> None:
        """Log one event. `name` is a short snake_case verb or noun. Fields that are None are omitted."""
        self._write(LEVELS[level], name, fields, exception=False)

    def debug(self, name: str, /, **fields: object) -> None:
        """Log an event that is only of interest to developers."""
        self._write(logging.DEBUG, name, fields, exception=False)

    def info(self, name: str, /, **fields: object) -> None:
        """Log an event of normal operation."""
        self._write(logging.INFO, name, fields, exception=False)

    def warning(self, name: str, /, **fields: object) -> None:
        """Log a problem that needs attention but does not stop the work."""
        self._write(logging.WARNING, name, fields, exception=False)

    def error(self, name: str, /, **fields: object) -> None:
        """Log the failure of a requested operation."""
        self._write(logging.ERROR, name, fields, exception=False)

    def exception(self, name: str, /, **fields: object) -> None:
        """Log an error with the traceback of the exception being handled."""
        self._write(logging.ERROR, name, fields, exception=True)

    def _write(self, level: int, name: str, fields: Mapping[str, object], *, exception: bool) -> None:
        if warning_observer is not None and level >= logging.WARNING:
            warning_observer(name, {**self._bound, **fields})
        if not self._logger.isEnabledFor(level):
            return
        merged = {**self._bound, **fields}
        ordered = {key: merged[key] for key in _FIRST if merged.get(key) is not None}
        ordered.update((key, value) for key, value in merged.items() if key not in _FIRST and value is not None)
        event = _Event(_LEVEL_NAMES[level], self._room, name, ordered)
        self._logger.log(level, event, exc_info=exception, stacklevel=3)


def get_logger(room: str) -> Logger:
    """Return the logger of a component, such as "daemon", "memory", "wire", "client" or "torch"."""
    return Logger(room)


def configure(
    *,
    level: str = "info",
    format: str = "logfmt",
    stream: TextIO | None = None,
    path: Path | None = None,
    max_bytes: int = 16 << 20,
    background: bool = False,
) -> logging.Handler:
    """Send this process's baftd events to a single destination, replacing the handler of any earlier call.

    Meant for baftd's own programs, not for trainers.

    Args:
        level: A key of `LEVELS`.
        format: "logfmt", "json", or "text" for the daemon's events as sentences.
        stream: The destination if there is no `path`. Defaults to stderr.
        path: A log file. stdout and stderr are redirected to it too.
        max_bytes: Size above which the file is rotated to `<path>.1`.
        background: Write in another thread, so that a destination that hangs does not block the caller.

    Returns:
        The installed handler.

    Raises:
        ValueError: The level or format is unknown.
        OSError: The file cannot be opened.
    """
    if level not in LEVELS or format not in _FORMATTERS:
        raise ValueError(f"unknown log level or format: {level!r}, {format!r}")
    root = logging.getLogger("baftd")
    for old in [handler for handler in root.handlers if isinstance(handler, _Handler)]:
        root.removeHandler(old)
        old.close()
    if path is not None:
        handler: _Handler = _FileHandler(path, max_bytes)
    else:
        handler = _Handler(stream if stream is not None else sys.stderr)
    handler.setFormatter(_FORMATTERS[format]())
    if background:
        handler.write_in_background()
    root.addHandler(handler)
    root.setLevel(LEVELS[level])
    root.propagate = False
    return handler


class _Handler(_StreamHandler):
    """The handler that `configure` installs. A closed or full log file must not stop the daemon or flood stderr."""

    _queue: queue.Queue[tuple[str, threading.Event]] | None = None
    _written: threading.Event | None = None
    """Set when the last queued line has been written."""

    def write_in_background(self) -> None:
        """Start the thread that writes from now on."""
        lines: queue.Queue[tuple[str, threading.Event]] = queue.Queue(_MAX_QUEUED)
        self._queue = lines

        def run() -> None:
            while True:
                line, written = lines.get()
                self._write(line)
                written.set()

        threading.Thread(target=run, name="baftd-log", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        """Write one line; called with the handler's lock held.

        With a thread, wait briefly for it, so that the log is complete if the process is killed, unless it is stuck.
        """
        try:
            line = self.format(record)
            if self._queue is None:
                self._write(line)
                return
            is_stuck, written = self._written is not None and not self._written.is_set(), threading.Event()
            self._queue.put_nowait((line, written))
        except queue.Full:  # the destination hangs, and reporting that to stderr could hang too
            return
        except Exception:  # noqa: BLE001 - logging must never raise
            self.handleError(record)
            return
        self._written = written
        written.wait(0 if is_stuck else _WRITE_TIMEOUT)

    def flush(self) -> None:
        """Do nothing: each line is flushed as it is written."""

    def _write(self, line: str) -> None:
        try:
            self._prepare_stream()
            self.stream.write(f"{line}\n")
            self.stream.flush()
        except (OSError, ValueError):
            self.handleError(logging.makeLogRecord({"msg": line}))

    def _prepare_stream(self) -> None:
        pass

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802 - overrides logging.Handler
        """Report only the first logging failure in the process."""
        if not getattr(_Handler, "_reported", False):
            _Handler._reported = True  # type: ignore[attr-defined]
            super().handleError(record)


class _FileHandler(_Handler):
    """Appends to a file and keeps one rotated file. Also redirects stdout and stderr, to capture crash tracebacks."""

    def __init__(self, path: Path, max_bytes: int) -> None:
        self._path = path
        self._max_bytes = max_bytes
        super().__init__(self._open())

    def _open(self) -> TextIO:
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC
        descriptor = os.open(self._path, flags, 0o600)
        for standard in (1, 2):
            os.dup2(descriptor, standard)
        return os.fdopen(descriptor, "w", encoding="utf-8", errors="backslashreplace")

    def _prepare_stream(self) -> None:
        """Rotate a file that is too large, and create one that was deleted again, once its directory exists."""
        found = os.fstat(self.stream.fileno())
        if found.st_nlink and found.st_size > self._max_bytes:
            with contextlib.suppress(FileNotFoundError):
                os.replace(self._path, f"{self._path}.1")
        elif found.st_nlink or not self._path.parent.is_dir():
            return
        old, self.stream = self.stream, self._open()
        old.close()

    def close(self) -> None:
        """Close the file. stdout and stderr stay redirected to it."""
        super().close()
        self.stream.close()


class _LogfmtFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return f"{_time(record.created)} {_logfmt(_fields(record))}"


class _JsonFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        line = {"time": _time(record.created), **_fields(record)}
        return format_json(line, default=str, separators=(",", ":"))


class _TextFormatter(logging.Formatter):
    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802 - overrides logging.Formatter
        event, text = record.msg, record.message
        if isinstance(event, _Event):
            text = format_line(event.level, event.name, _plain(event.fields), LEADS.get(event.name))
        return f"{_time(record.created)} {text}"


_FORMATTERS: dict[str, type[logging.Formatter]] = {
    "logfmt": _LogfmtFormatter,
    "json": _JsonFormatter,
    "text": _TextFormatter,
}


def _fields(record: logging.LogRecord) -> dict[str, object]:
    line: dict[str, object] = {"level": record.levelname.lower()}
    if isinstance(record.msg, _Event):
        line.update(room=record.msg.room, event=record.msg.name)
        line.update((key if key not in line else f"field_{key}", value) for key, value in record.msg.fields.items())
    else:
        line.update(room=record.name, event="message", text=record.getMessage())
    if record.exc_info:
        line["traceback"] = logging.Formatter().formatException(record.exc_info)
    return {key: _plain(value) for key, value in line.items()}


def _plain(value: object) -> Any:
    """Convert a value to JSON scalars, lists and mappings. Any other type becomes its string form."""
    if value is None or isinstance(value, bool | int | str):
        return value
    if isinstance(value, float):
        return round(value, 6) if math.isfinite(value) else str(value)
    if isinstance(value, Mapping):
        return {str(key): _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_plain(item) for item in value]
    try:
        return str(value)
    except Exception as error:  # noqa: BLE001 - logging must never raise
        return f"<{type(value).__name__}: str() raised {type(error).__name__}>"


def _logfmt(fields: Mapping[str, object]) -> str:
    return " ".join(f"{key}={_logfmt_value(value)}" for key, value in fields.items())


def _logfmt_value(value: object) -> str:
    plain = _plain(value)
    if isinstance(plain, bool):
        return "true" if plain else "false"
    if isinstance(plain, list | dict):
        plain = json.dumps(plain, default=str, ensure_ascii=False)
    text = str(plain)
    return text if _PLAIN.fullmatch(text) and text.isprintable() else format_json(text)


def _time(seconds: float) -> str:
    """Format a time as UTC with milliseconds, so that logs from several nodes can be sorted together."""
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(seconds))}.{int(seconds * 1000) % 1000:03d}Z"
