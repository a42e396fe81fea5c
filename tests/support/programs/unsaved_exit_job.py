"""A job that loses its durable directory before its last step, and then has more work to do.

Its argument is the statements to run.
"""

import atexit
import os
import signal
import sys
import time
from pathlib import Path

atexit.register(print, "exit handler")
RANK = int(os.environ.get("RANK", "0"))
DURABLE = Path(os.environ["BROKEN_DIR"])


def repair_tier():
    DURABLE.unlink()
    DURABLE.with_name("backup").rename(DURABLE)


def kill_daemon():
    """Kill the daemon, and wait until the sessions know. A request that is already sent has a longer timeout."""
    from baft_client.connection.io_thread import LinkState
    from baft_client.process.fork_hooks import active_sessions
    from scripts.harness.daemon import wait_until

    os.kill(int(os.environ["DAEMON"]), signal.SIGKILL)
    wait_until(lambda: all(session._link.state is not LinkState.UP for session in active_sessions()), "the outage")


def before_last_step():
    if RANK == 0 and DURABLE.is_dir():
        DURABLE.rename(DURABLE.with_name("backup"))
        DURABLE.touch()


def break_tier_after_both_jobs():
    """A job that is still in its first steps would stop at a broken tier, instead of failing to finish."""
    from scripts.harness.daemon import wait_until

    DURABLE.with_name(f"trained-{RANK}").touch()
    wait_until(DURABLE.with_name(f"trained-{1 - RANK}").exists, "the other job's last step", timeout=120)
    before_last_step()
    wait_until(DURABLE.is_file, "the broken tier")


def train_arrays(job="demo", on_last_step=before_last_step, after_last_step=lambda: None, **options):
    import numpy as np

    import baft_client

    weights = np.zeros(8)
    with baft_client.attach_arrays(job, {"w": weights}, **options) as ckpt:
        for step in range(ckpt.resume(), 3):
            if step == 2:
                on_last_step()
            with ckpt.update():
                weights += 1
            ckpt.step()
        after_last_step()


def train_torch():
    import torch

    import baft_torch

    if "RANK" in os.environ:
        torch.distributed.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with baft_torch.attach(model, optimizer, job="demo") as ckpt:
        for step in range(ckpt.resume(), 3):
            if step == 2:
                before_last_step()
            model(torch.ones(2)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            ckpt.step()
    if "RANK" in os.environ:
        torch.distributed.destroy_process_group()


def train_jax():
    import jax.numpy as jnp

    import baft_jax

    with baft_jax.attach(job="demo") as ckpt:
        state = ckpt.resume({"w": jnp.zeros(8)})
        for step in range(ckpt.steps, 3):
            if step == 2:
                before_last_step()
            state = {"w": state["w"] + 1}
            ckpt.step(state)


def train_mindspore():
    import mindspore as ms

    import baft_mindspore

    network = ms.nn.Dense(2, 2)
    optimizer = ms.nn.SGD(network.trainable_params(), 0.1)
    with baft_mindspore.attach(network, optimizer, job="demo") as ckpt:
        for step in range(ckpt.resume(), 3):
            if step == 2:
                before_last_step()
            optimizer(tuple(ms.ops.ones_like(parameter) for parameter in optimizer.parameters))
            ckpt.step()


def export(seconds=0.0):
    time.sleep(seconds)
    print(f"export {RANK} is written")


if __name__ == "__main__":
    exec(sys.argv[1])
