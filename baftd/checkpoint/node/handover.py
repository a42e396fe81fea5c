"""Keep a node's durable write and replication running while its attempt changes coordinators.

A new coordinator knows of neither. If its first view ended them, a copy that takes longer than the time between two
restarts of Redis would never finish. The node therefore keeps the previous coordinator's selections in its view, and
names them when it joins. The answer to the join says which of them continue (`JobCoordinator.join`).
"""

from __future__ import annotations

from dataclasses import replace

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.metadata import RunningCopies
from baftd.checkpoint.model.view import JobView

__all__ = ["Handover"]


class Handover:
    """The time from a new coordinator's first view until the node has joined it."""

    def __init__(self) -> None:
        self._before: JobView | None = None
        """The previous coordinator's last view, during a handover."""
        self._received: JobView | None = None
        """The newest view, as the coordinator has sent it."""

    def running(self, token: FencingToken, view: JobView | None) -> RunningCopies:
        """Return what the node names in a join. `view` is its current one."""
        selected = self._before or view
        if selected is None or selected.token != token:
            return RunningCopies(token)
        return RunningCopies(token, selected.store, min(selected.persisting, default=None), selected.replicating)

    def merge_into(self, view: JobView, previous: JobView | None) -> JobView:
        """Return a coordinator's view, with the selections of its predecessor if the node has yet to join."""
        self._received = view
        if previous is None or previous.token != view.token or view.committed is not None:
            self._before = None
        elif self._before is None and previous.store != view.store:
            self._before = previous
        return view if self._before is None else _with_selections(view, self._before)

    def end(self, view: JobView | None) -> JobView | None:
        """Return the node's view with the new coordinator's own selections, or None if there was no handover."""
        if self._before is None or self._received is None or view is None:
            return None
        self._before = None
        return _with_selections(view, self._received)


def _with_selections(view: JobView, source: JobView) -> JobView:
    return replace(view, persist=source.persist, persist_epoch=source.persist_epoch, replicating=source.replicating)
