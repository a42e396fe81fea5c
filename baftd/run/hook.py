"""Run the command of `--on-incident`, in threads, so that it never delays a restart."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import threading
from collections.abc import Callable

from baftd.run.monitor import Outcome
from baftd.supervision.accounting import public_entry
from baftd.supervision.model.account import END, Entry

TIMEOUT = 60.0
ORDER_TIMEOUT = 5.0
"""Seconds for which a call waits for the previous one."""


class IncidentHook:
    """Passes entries to a shell command. They go to its standard input alone, because their text is untrusted."""

    def __init__(self, command: str, report: Callable[[str], None]) -> None:
        self._command, self._report = command, report
        self._threads: list[threading.Thread] = []

    def notify(self, job: str | None, node: str, entry: Entry) -> None:
        """Start the command for an entry."""
        event = {"event": "end" if entry.kind == END else "incident", "job": job, "node": node, **public_entry(entry)}
        running = [thread for thread in self._threads if thread.is_alive()]
        thread = threading.Thread(target=self._run, args=(json.dumps(event), running), name="baftd-hook", daemon=True)
        thread.start()
        self._threads = [*running, thread]

    def close(self) -> None:
        """Wait for the running commands."""
        for thread in self._threads:
            thread.join(TIMEOUT + 2 * ORDER_TIMEOUT)

    def _run(self, line: str, earlier: list[threading.Thread]) -> None:
        if earlier:
            earlier[-1].join(ORDER_TIMEOUT)
        try:
            # In a session of its own, it survives the Ctrl-C that it reports.
            hook = subprocess.Popen(
                ["/bin/sh", "-c", self._command], stdin=subprocess.PIPE, stdout=2, start_new_session=True
            )
        except OSError as error:
            self._report(f"warning: cannot start the command of --on-incident: {error}.")
            return
        with hook:
            try:
                hook.communicate(f"{line}\n".encode(), TIMEOUT)
            except subprocess.TimeoutExpired:
                self._report(f"warning: the command of --on-incident has run for {TIMEOUT:g} s, and is being killed.")
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(hook.pid, signal.SIGKILL)
                return
        if hook.returncode:
            self._report(f"warning: {Outcome.of_exit('the command of --on-incident', hook.returncode).description}.")
