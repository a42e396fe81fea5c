"""Run one attempt of a case, or its reference without baftd, and write the batches and warnings to `result.json`."""

from __future__ import annotations

import atexit
import inspect
import json
import logging
import os
import pickle
import sys
from pathlib import Path
from typing import Any, NoReturn

import mindspore as ms
from mindspore import nn
from mindspore.train import LambdaCallback, Model

from tests.mindspore.pipelines.build import Script
from tests.mindspore.pipelines.cases import EPOCHS, Case
from tests.support.programs.mindspore_sink import emulate_sink_mode

_batches: list[Any] = []
_warnings: list[str] = []


class Step(nn.Cell):  # type: ignore[misc]
    """A training step that records its batch."""

    def __init__(self) -> None:
        super().__init__()
        self.dense = nn.Dense(1, 1, "ones", "zeros")
        self.optimizer = nn.SGD(self.dense.trainable_params())

    def __call__(self, batch: Any) -> Any:
        _batches.append(batch.asnumpy().tolist())
        return ms.Tensor(0.0)


class WarningRecorder(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        _warnings.append(record.getMessage())


def end_process() -> NoReturn:
    """Report, and exit without finishing the job."""
    Path("result.json").write_text(json.dumps({"batches": _batches, "warnings": _warnings}))
    atexit._run_exitfuncs()  # stops MindSpore's workers
    os._exit(0)


def fail_at(step: int, ckpt: Any) -> None:
    if ckpt.steps == step:
        ckpt.save(durable=False)
        end_process()


def read_epoch(iterator: Any) -> list[Any]:
    return [batch.asnumpy().tolist() for (batch,) in iterator]


def read_with_one_iterator(script: Script, epochs: int) -> list[list[Any]]:
    iterator = script.data.create_tuple_iterator(num_epochs=epochs)
    return [read_epoch(iterator) for _ in range(epochs)]


def read_without_baftd(case: Case) -> list[list[Any]]:
    """Return the epochs that a custom loop must get: reshuffled, each loaded once, and with the script's changes."""
    if case.loop == "batches" or (case.rereads and case.change == "none"):
        return read_with_one_iterator(Script(case), EPOCHS)
    epochs = []
    if case.rereads:
        # A running iterator would miss a change, and a new one would advance the state twice. So start afresh.
        for epoch in range(EPOCHS):
            script = Script(case)
            script.configure(epoch)
            script.reseed_while_loading()
            epochs.append(read_with_one_iterator(script, epoch + 1)[-1])
        return epochs
    script = Script(case)
    for epoch in range(EPOCHS):
        script.configure(epoch)
        script.reseed(epoch)
        script.data.set_init_step(epoch * script.size)
        epochs.append(read_epoch(script.data.create_tuple_iterator(num_epochs=epoch + 1)))
    return epochs


def run_loop(case: Case, job: str, failure: int) -> None:
    from tests.mindspore.pipelines.adapter import attach

    step = Step()
    script = Script(case)
    progress = {"epoch": 0}
    with attach(step.dense, step.optimizer, job=job, extra={"progress": progress}) as ckpt:
        ckpt.resume(takeover=True)
        has_option = "keep_iterator" in inspect.signature(ckpt.batches).parameters  # older releases lack it
        options = {"keep_iterator": True} if case.keeps_iterator and has_option else {}
        for epoch in range(progress["epoch"], EPOCHS) if case.loop == "by_epoch" else [EPOCHS - 1]:
            script.configure(epoch)
            if not ckpt.epoch_started:
                script.reseed(epoch)
            for batch in ckpt.batches(script.data, epoch + 1, prefetch=False, **options):
                step(*batch)
                ckpt.step()
                fail_at(failure, ckpt)
            progress["epoch"] = epoch + 1


def run_model(case: Case, job: str, failure: int) -> None:
    model = Model(Step())
    script = Script(case)
    callbacks = []
    if job:
        from tests.mindspore.pipelines.adapter import BaftCallback

        baft = BaftCallback(job, model, takeover=True)
        callbacks = [LambdaCallback(on_train_step_begin=lambda _: fail_at(failure, baft.ckpt)), baft]
    if case.loop == "sink":
        emulate_sink_mode([], build=False)
        # MindSpore itself runs out of data if the epochs are shorter than the one that it has counted.
        has_uneven_epochs = case.order == "pooled" and "filter" in case.operations
        spare_steps = script.size // 2 if has_uneven_epochs else 0
        model.train(EPOCHS * script.size - spare_steps, script.data, callbacks, dataset_sink_mode=True, sink_size=1)
    else:
        model.train(EPOCHS, script.data, callbacks)


def main() -> None:
    """Run `case.pickle`. Arguments: the source tree, the job (empty for the reference) and the failing step."""
    tree, job, failure = sys.argv[1:]
    case = pickle.loads(Path("case.pickle").read_bytes())
    if job:
        assert Path(inspect.getfile(sys.modules["baft_mindspore"])).is_relative_to(tree)
    else:
        assert "baft_mindspore" not in sys.modules
    logging.getLogger("baftd").addHandler(WarningRecorder(logging.WARNING))
    if case.loop in ("train", "sink"):
        run_model(case, job, int(failure))
    elif job:
        run_loop(case, job, int(failure))
    else:
        _batches.extend(batch for epoch in read_without_baftd(case) for batch in epoch)
    end_process()
