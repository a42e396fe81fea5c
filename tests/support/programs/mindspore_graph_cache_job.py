"""`mindspore_graph_job` with options that the command line does not show, as if they came from a file."""

import json
import sys
from pathlib import Path
from types import SimpleNamespace

import mindspore as ms
import numpy as np
from mindspore import nn, ops
from mindspore.nn.learning_rate_schedule import LearningRateSchedule
from mindspore.parallel.strategy import enable_save_strategy_online

from baft_mindspore._state.compile_cache import is_from_cache
from baft_mindspore._util.framework import graph_api
from tests.support import framework_jobs
from tests.support.programs import mindspore_graph_job as job

FACTOR = 1.0


class Scaled(nn.Cell):
    def construct(self, h):
        return h * FACTOR


class Edited(nn.Cell):
    def construct(self, h):
        return h + FACTOR


class PythonSchedule(LearningRateSchedule):
    def __init__(self):
        super().__init__()
        self.call = ops.Custom(unchanged, unchanged, unchanged, "pyfunc")

    def construct(self, step):
        return self.call(step.astype(ms.float32)) * 0.001


def unchanged(value):
    return value


def is_cached():
    executor = graph_api.GraphExecutor_.get_instance()
    phases = [phase for own in graph_api.cells_compile_cache.values() for phase in own if phase.startswith("train")]
    return any(is_from_cache(executor.get_parameter_layout(phase)) for phase in phases)


def main():
    global FACTOR
    options, result = framework_jobs.options(), Path(sys.argv[2])
    del sys.argv[1:]
    framework_jobs.options = lambda: options
    framework_jobs.report = lambda **values: result.write_text(json.dumps(values | {"is_cached": is_cached()}))
    variant, train = options.pop("variant", ""), job.train_model
    job.nn = SimpleNamespace(**vars(nn) | {"Identity": Scaled})
    if variant == "constant":
        FACTOR = 0.5
    elif variant == "code":
        Scaled.construct.__code__ = Edited.construct.__code__
    elif variant == "batch":
        job.BATCH = 8
    elif variant == "outside":
        FACTOR = ms.Parameter(np.ones(1, np.float32), name="factor", requires_grad=False)
    elif variant == "python":
        job.nn.AdamWeightDecay = lambda weights, rate: nn.AdamWeightDecay(weights, PythonSchedule())
    elif variant == "online":
        enable_save_strategy_online()
    elif variant == "random":
        job.initial = lambda seed, *shape: ms.common.initializer.initializer("normal", shape)

    def train_and_evaluate(network, optimizer, parsed):
        train(network, optimizer, parsed)
        if parsed.stages == 1 and parsed.api == "context" and not variant:
            batch = ms.Tensor(np.arange(16, dtype=np.int32)), ms.Tensor(np.ones((16, job.VOCABULARY), np.float32))
            loss = float(network.set_train(False)(*batch))
            result.write_text(json.dumps(json.loads(result.read_text()) | {"evaluation": loss}))

    job.train_model = train_and_evaluate
    job.main()
