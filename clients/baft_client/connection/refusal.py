"""Tell `baftd run` about a failure that a restart would only repeat.

An invalid argument of `attach()` is raised before there is a session to report it, so an exit handler looks at the
exception that has ended the process. It reads the traceback as text, because that is all that a parent has of an error
in a spawned rank.
"""

from __future__ import annotations

import atexit
import re
import sys
import traceback

from baftd import errors
from baftd.bootstrap import _baftd_hooks as hooks
from baftd.system.fast_exit import has_crashed

__all__ = ["record_obstacle", "record_usage_error"]

_RAISED = re.compile(r'^  File "(?P<file>.*)", .*\n(?:    .*\n)*baftd\.errors\.(?P<kind>\w+): (?P<text>.*)', re.M)
_DEPEND_ON_LAUNCH = (errors.RankError, errors.LayoutError)
"""Usage errors that an attempt with other nodes may not have."""
_RAISES_REPLIES = "baft_client/connection/io_thread.py"
"""The module that raises the daemon's errors. Those depend on the daemon's state too."""


def record_obstacle(message: str, *, is_local: bool) -> None:
    """Record that a new job cannot be saved. See `baft_client.policy.Obstacle`."""
    hooks.record_refusal(hooks.NODE_OBSTACLE if is_local else hooks.JOB_OBSTACLE, f"the job cannot be saved: {message}")


def record_usage_error(error: BaseException | None) -> None:
    """Record `error` if it is, or was caused by, an invalid call of baftd."""
    raised = [] if error is None else list(_RAISED.finditer("".join(traceback.format_exception(error))))
    if not raised:
        return
    last = raised[-1]
    kind = getattr(errors, last["kind"], errors.BaftError)
    is_scripts_fault = issubclass(kind, errors.UsageError) and not issubclass(kind, _DEPEND_ON_LAUNCH)
    if is_scripts_fault and not last["file"].endswith(_RAISES_REPLIES):
        hooks.record_refusal(hooks.USAGE_ERROR, f"the script has raised {last['kind']}: {last['text']}")


@atexit.register
def _record_crash() -> None:
    if has_crashed():
        record_usage_error(sys.last_value)
