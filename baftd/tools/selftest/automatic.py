"""Test MindSpore's launch callback for `baftd run`, before its first attempt takes the devices.

Whatever the result, it is recorded, so that later launches do not wait. A test that neither passes nor finds a wrong
checkpoint, as on a busy node, is repeated at growing intervals. Nodes that share a cache directory wait for the one
that came first. A node that joins a cluster job with checkpoints is not tested, because all the others may be waiting
for it.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from baftd.run.jobs import query_head
from baftd.settings import Settings, format_duration
from baftd.tools.selftest.decision import decide
from baftd.tools.selftest.record import NodeKind, Record, read_record, record_path, record_result, try_lock

__all__ = ["prepare_launch_callback"]

TIMEOUT = 420.0
"""Seconds for the test. Nodes that need none wait for this one in msrun, which gives up after 600 s by default."""
_CLEANUP_TIMEOUT = 40.0
"""Seconds for a terminated test to release the device and its shared memory."""
_POLL_SECONDS = 0.5
_COMMAND = (sys.executable, "-m", "baftd.cli.main", "selftest", "--framework=mindspore", "--launch-callback-only")


def prepare_launch_callback(
    settings: Settings,
    job: str | None,
    environ: Mapping[str, str],
    report: Callable[[str], None],
    is_canceled: Callable[[], bool],
) -> None:
    """Run the test if this kind of node has no current result, and report why the job does not get the callback."""
    if settings.launch_callback is not None:
        return
    decision = decide(settings, environ)
    if decision.untested is not None and _has_begun(settings, job):
        decision = decision._replace(reason=f"{decision.reason}, and a test would delay the recovery of job {job}")
    elif decision.untested is not None:
        report(
            "testing whether MindSpore can copy snapshots during a step on this kind of node. This takes at most "
            f"{format_duration(TIMEOUT)}, and later launches use the result."
        )
        try:
            _test_once(decision.untested, environ, is_canceled)
        except OSError as error:
            advice = "Set XDG_CACHE_HOME and TMPDIR to writable directories."
            decision = decision._replace(reason=f"its test cannot run: {error}", advice=advice)
        else:
            decision = decide(settings, environ)
    if not (decision.is_on or is_canceled()):
        report(
            f"warning: the launch callback is off, because {decision.reason}. Compiled steps on a device and in a "
            f"pipeline wait for each snapshot. {decision.advice}"
        )


def _has_begun(settings: Settings, job: str | None) -> bool:
    head = None if job is None else query_head(settings, job)
    return head is not None and any(head.committed)


def _test_once(node: NodeKind, environ: Mapping[str, str], is_canceled: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT

    def should_stop() -> bool:
        return is_canceled() or time.monotonic() > deadline

    def has_result() -> bool:
        record = read_record(node, environ)
        return record is not None and not record.has_expired

    lock_path = record_path(node, environ).with_suffix(".lock")
    lock_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with lock_path.open("a") as lock:
        # Only one waiting node can have the lock at a time, so they all watch for the record instead.
        while not try_lock(lock):
            if should_stop() or has_result():
                return
            time.sleep(_POLL_SECONDS)
        if has_result():
            return
        ending = _run_test(node, environ, should_stop)
        if not is_canceled() and not has_result():
            record_result(Record(node=node, outcome="unusable", reason=ending), environ)


def _run_test(node: NodeKind, environ: Mapping[str, str], should_stop: Callable[[], bool]) -> str:
    """Run the test, which records its own result, and return how it has ended."""
    with tempfile.NamedTemporaryFile(prefix="baftd-selftest-", suffix=".log") as log:
        process = subprocess.Popen(
            [*_COMMAND, f"--device={node.device}"], env=environ, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            start_new_session=True,
        )  # fmt: skip
        while process.poll() is None:
            if should_stop():
                _terminate(process)
                return f"The test did not finish within {format_duration(TIMEOUT)}"
            time.sleep(_POLL_SECONDS)
        output = Path(log.name).read_text(errors="replace")
    _, has_error, message = output.rpartition("error: ")
    last = message if has_error else output.strip().rpartition("\n")[2]
    return f"The test exited with status {process.returncode}: {' '.join(last.split())[:500]}"


def _terminate(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(_CLEANUP_TIMEOUT)
    except subprocess.TimeoutExpired:
        process.kill()  # its children die with it
