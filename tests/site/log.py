"""The log of all processes, in order."""

import hashlib
import logging
import traceback
from typing import NamedTuple

from baftd.telemetry.log import Logger
from tests.site.kernel import WaitQueue, kernel, wait_for
from tests.site.system import replace

_RETRIES = {"news_not_read", "lease_not_renewed"}
"""Left out, because an outage repeats them several times a second."""


class Event(NamedTuple):
    time: float
    process: str
    name: str
    fields: dict

    def __str__(self):
        fields = " ".join(f"{key}={value}" for key, value in self.fields.items() if key != "job")
        return f"{self.time:10.4f} {self.process:14} {self.name} {fields}"


class Log:
    def __init__(self, observer):
        self.events = []
        self.shown_by_trainers = []
        """The names of the events that trainers logged at INFO or above."""
        self.changed = WaitQueue()
        self._observer = observer
        self._started = kernel.now

        def write(logger, level, name, fields, *, exception):
            if level >= logging.INFO and logger._room == "client":
                self.shown_by_trainers.append(name)
            if name not in _RETRIES:
                self.add(name, **{**logger._bound, **fields})
            if exception or name == "escaped":  # baftd survives its own bugs, but the run must not
                kernel.errors.append(f"{self.events[-1]}\n{traceback.format_exc()}")

        replace(Logger, _write=write)

    @property
    def elapsed(self):
        return kernel.now - self._started

    def add(self, name, /, **fields):
        process = kernel.process
        who = f"{process.node.name}/{process.name}" if process.node else process.name
        self.events.append(Event(self.elapsed, who, name, fields))
        print(self.events[-1], flush=True)
        self.changed.notify()
        self._observer(self.events[-1])

    def wait_for_next(self, name, timeout):
        """Return whether a process logs `name` within `timeout` seconds."""
        first = len(self.events)
        return wait_for(lambda: any(event.name == name for event in self.events[first:]), [self.changed], timeout)

    def find(self, name, /, **fields):
        return [event for event in self.events if event.name == name and fields.items() <= event.fields.items()]

    def fingerprint(self):
        """Digest the exact time and order of all events. Their fields can contain the site's directory."""
        return hashlib.sha256(repr([event[:3] for event in self.events]).encode()).hexdigest()[:16]
