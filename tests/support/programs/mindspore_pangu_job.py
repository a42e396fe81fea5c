"""Run the PanGu example as 2 pipeline stages of 4 shards, for `tests.support.sharded_cluster`."""

import sys

import pangu_ascend
from mindspore.train import Callback

from tests.support import framework_jobs
from tests.support.sharded_cluster import record

MODEL = "--tensor-parallel 4 --width 384 --layers 2 --heads 4 --length 4 --micro-batches 2"


class Recorder(Callback):
    def on_train_step_end(self, run_context):
        run = run_context.original_args()
        parameters = [parameter for parameter in run.train_network.get_parameters() if not parameter.has_init]
        state = {parameter.name: parameter.asnumpy() for parameter in parameters if "accu_grads" not in parameter.name}
        record(run.cur_step_num, state, loss=float(run.net_outputs[0].asnumpy().sum()).hex())


def main():
    job = framework_jobs.options().get("job")
    pangu_ascend.TimeMonitor = Recorder
    if job is None:
        pangu_ascend.BaftCallback = lambda **_: Callback()
    sys.argv = [pangu_ascend.__file__, f"--job={job}", *MODEL.split()]
    pangu_ascend.main()
