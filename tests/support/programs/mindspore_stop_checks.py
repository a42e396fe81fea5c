"""Check when a training that a callback has ended continues. Each check runs in its own process."""

from __future__ import annotations

import os
import signal
import time
from typing import Any
from unittest.mock import patch

import mindspore as ms
import pytest
from mindspore.train import Callback, EarlyStopping, LambdaCallback, OnRequestExit

from tests.support.programs.mindspore_callback_checks import EPOCH, Mode, Script
from tests.support.programs.mindspore_checks import run
from tests.support.programs.mindspore_sink import emulate_sink_mode

PLAIN, TOTAL = Mode(), 3 * EPOCH


def launch() -> None:
    """Set the environment of a new `baftd run`."""
    os.environ.update(BAFT_RESTART_COUNT="0", BAFT_RUN_STARTED=str(time.time()))


def attempt(job: str, *callbacks: Any, mode: Mode = PLAIN, launches: int = -1, calls: int = 1) -> int:
    """Run a script that fails after its training, and return the number of updates."""
    script = Script(job, finish=False)
    if all(script.train(mode, callbacks, launches) for _ in range(calls)):
        script.baft.ckpt.save(durable=False)
        script.baft.__exit__(OSError, OSError("the export failed"), None)
    os.environ["BAFT_RESTART_COUNT"] = "1"
    return script.updates


def stop_at(step: int, signal_number: int = 0) -> Any:
    def stop(run_context: Any) -> None:
        if run_context.original_args().cur_step_num == step:
            os.kill(os.getpid(), signal_number)
            run_context.request_stop()

    return LambdaCallback(on_train_step_end=stop)


def check_a_stop_holds_until_the_next_launch() -> None:
    launch()
    assert attempt("job", stop_at(6)) == attempt("job") == attempt("job") == 6
    launch()
    assert attempt("job", launches=0) == 6
    assert attempt("job") == TOTAL, "the stop belongs to the earlier launch"


def check_a_stop_that_answers_a_signal_does_not_hold() -> None:
    launch()
    graceful = OnRequestExit(save_ckpt=False, save_mindir=False, sig=signal.SIGUSR1)
    assert (attempt("exit", graceful, stop_at(2, signal.SIGUSR1)), attempt("exit")) == (2, TOTAL)
    signal.signal(signal.SIGTERM, lambda *args: None)
    assert attempt("drain", stop_at(2, signal.SIGTERM)) == 2
    with patch("baft_client.process.sigterm._was_received", lambda: False):  # as in a new process
        assert attempt("drain") == TOTAL


class Graceful(Callback):  # type: ignore[misc]
    """Lowers the learning rate after each epoch, and stops after SIGTERM."""

    def __init__(self, signal_at: int = 0) -> None:
        self.signal_at, self.stop, self.epochs = signal_at, False, 0
        signal.signal(signal.SIGTERM, lambda *args: setattr(self, "stop", True))

    def on_train_step_end(self, run_context: Any) -> None:
        if run_context.original_args().cur_step_num == self.signal_at:
            signal.raise_signal(signal.SIGTERM)
        if self.stop:
            run_context.request_stop()

    def on_train_epoch_end(self, run_context: Any) -> None:
        self.epochs += 1
        rate = run_context.original_args().optimizer.learning_rate
        ms.ops.assign(rate, rate * 0.9)


def check_a_run_continues_exactly_after_its_own_handler() -> None:
    launch()
    script = Script("job", finish=False)
    script.train(PLAIN, [Graceful(signal_at=6)])
    script.baft.ckpt.save(durable=False)
    with pytest.raises(SystemExit):
        script.train(PLAIN)
    script.baft.__exit__(SystemExit, SystemExit(), None)
    del os.environ["BAFT_RESTART_COUNT"]  # this process stands in for a new one
    results = []
    for job in ("job", ""):
        script, callback = Script(job), Graceful()
        script.train(PLAIN, [callback])
        results.append((script.updates, callback.epochs, script.net.weight.asnumpy().item()))
    assert results[0] == results[1]


def check_stops_matrix() -> None:
    launch()
    for _ in range(2):
        early = EarlyStopping(min_delta=99, patience=1)
        assert attempt("fit", early, mode=Mode(fit=True)) == 2 * EPOCH
        assert early.stopped_epoch == 2
    assert (attempt("calls", stop_at(3)), attempt("calls", calls=2)) == (3, 3 + TOTAL)

    assert attempt("joined", stop_at(3)) == 3
    launch()  # this node is new, and another rank remembers the stop
    module = "baft_mindspore._state._stop"
    with patch(f"{module}.GlobalComm", INITED=True), patch(f"{module}.any_rank", lambda flags: [True, flags[1]]):
        assert attempt("joined") == 3

    emulate_sink_mode([], build=False)
    sinks = Mode(sink_size=3)
    assert attempt("inside", stop_at(4), mode=sinks, launches=5) == 5
    assert attempt("inside", mode=sinks) == attempt("inside", mode=sinks) == 6
    ms.set_context(mode=ms.GRAPH_MODE)
    assert attempt("graph", stop_at(6), mode=sinks) == attempt("graph", mode=sinks) == 6


def main() -> None:
    """Run the check named on the command line."""
    run(globals())


if __name__ == "__main__":
    main()
