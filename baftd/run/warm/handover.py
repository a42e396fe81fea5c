"""Put a fork of a template in the place of a process that is starting, so that the script never runs in both.

pool -> stand-in   offer     which descriptors to pass
stand-in -> pool   accept    with those. From now on, it starts cold only if it is told to
pool -> template   run       with the descriptors, the changed variables, and a socket for the reply
worker -> pool     running   or `refused` from the template, if a cold start would differ
pool -> worker     go        without this, it exits
"""

from __future__ import annotations

import os
import socket
import time

from baftd.bootstrap._baftd_warm import receive, send
from baftd.run.warm.profile import Profile
from baftd.run.warm.roles import TEMPLATE_KILLED, Role
from baftd.run.warm.worker import WarmAttempt, Worker
from baftd.system.processes import Process, find_process

TIMEOUT = 120.0
"""Seconds that a template may take to check its files and to fork."""


class Handover:
    """One such exchange. It is over when the worker runs, the template is refused, or the stand-in has left.

    Attributes:
        worker: The fork, once the attempt has it.
        refusal: Why the stand-in has to start cold. The pool tells it that, and then calls `close`.
    """

    def __init__(self, role: Role, profile: Profile, stand_in: Process, caller: socket.socket) -> None:
        self.role = role
        self.profile = profile
        self.stand_in = stand_in
        self.caller = caller
        self.worker: Worker | None = None
        self.refusal = ""
        self._has_left = False
        self._reply: socket.socket | None = None
        self._deadline = time.monotonic() + TIMEOUT
        send(caller, "offer", *profile.descriptors)

    @property
    def is_over(self) -> bool:
        """Whether there is an outcome."""
        return self._has_left or self.worker is not None or bool(self.refusal)

    def fileno(self) -> int:
        """Return the descriptor on which the next message arrives."""
        return (self._reply or self.caller).fileno()

    def check(self, now: float) -> None:
        """Notice that the stand-in has exited, or that the template is late."""
        self._has_left |= find_process(self.stand_in.pid) != self.stand_in
        if now >= self._deadline and not self.is_over:
            self.refusal = f"its template has not responded within {TIMEOUT:g} s"

    def on_readable(self, attempt: WarmAttempt | None) -> None:
        """Take the next step. `attempt` is the one that is running."""
        self._has_left |= attempt is None or find_process(self.stand_in.pid) != self.stand_in
        if attempt is None or self._has_left:
            return
        if self._reply is None:
            self._ask_template()
        else:
            self._on_reply(self._reply, attempt)

    def _ask_template(self) -> None:
        (kind, *_), descriptors = receive(self.caller)
        role = self.role
        try:
            if kind != "accept":  # it has given up waiting
                self._has_left = True
            elif role.template is None:
                self.refusal = role.obstacle or TEMPLATE_KILLED
            else:
                self._reply, remote = socket.socketpair(type=socket.SOCK_SEQPACKET)
                fields = [self.profile.name, self.stand_in.pid, *role.profile.changes_to(self.profile)]
                with remote:
                    send(role.template.channel, "run", *fields, descriptors=[*descriptors, remote.fileno()])
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

    def _on_reply(self, reply: socket.socket, attempt: WarmAttempt) -> None:
        kind, *fields = receive(reply)[0]
        process, template = find_process(int(fields[0])) if kind == "running" else None, self.role.template
        if process is None or template is None or template.host not in attempt.trees:
            self.refusal = fields[0] if kind == "refused" else TEMPLATE_KILLED
            return
        if not any(worker.host is template.host for worker in attempt.workers):
            template.host.forget_signals()
        self.worker = Worker(process, template.host, self.stand_in.pid, self.caller)
        attempt.workers.append(self.worker)
        send(self.caller, "running", process.pid, process.group)
        send(reply, "go")

    def close(self) -> None:
        """Close the connections that no worker needs."""
        if self.worker is None:
            self.caller.close()
        if self._reply is not None:
            self._reply.close()
