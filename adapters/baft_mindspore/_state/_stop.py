"""Decide whether a callback's request to stop still holds after a restart.

It holds within the `baftd run` in which it was made, unless it answered a request to exit, as in a drain. A new launch
trains on, so that a job continues after a time limit or with a higher step limit.
"""

from __future__ import annotations

import dis
import os
import signal
import time
from collections.abc import Iterable, Mapping
from typing import Any

from mindspore.communication import GlobalComm
from mindspore.train import OnRequestExit

from baft_client.process import sigterm
from baft_mindspore._layout.group import any_rank
from baftd.supervision.environment import RESTART_VARIABLE, STARTED_VARIABLE

__all__ = ["describe_stop", "handler_attributes", "is_binding"]


def describe_stop(callbacks: Iterable[Any]) -> dict[str, Any]:
    """Return this rank's record of a stop that one of `callbacks` has requested."""
    exits = any(isinstance(one, OnRequestExit) and (one.exit or one.stop_train) for one in callbacks)
    return {"time": time.time(), "exits": exits or sigterm._was_received()}


def handler_attributes() -> set[str]:
    """Return the attributes that the script's SIGTERM handler assigns. A restored flag would stop every later run."""
    handler = signal.getsignal(signal.SIGTERM)
    code = getattr(getattr(handler, "func", handler), "__code__", None)
    if code is None:
        return set()
    operations = ("STORE_ATTR", "LOAD_CONST") if "setattr" in code.co_names else ("STORE_ATTR",)
    return {str(one.argval) for one in dis.get_instructions(code) if one.opname in operations}


def is_binding(record: Mapping[str, Any]) -> bool:
    """Return True if the recorded stop holds. All ranks must call this: a node may have joined after the stop."""
    is_restart = os.environ.get(RESTART_VARIABLE, "0") != "0"
    began = float(os.environ.get(STARTED_VARIABLE, "0"))
    flags = [is_restart and record.get("time", 0) > began, bool(record.get("exits"))]
    is_same_run, exits = any_rank(flags) if GlobalComm.INITED else flags
    return is_same_run and not exits
