"""A `Measurement` with real processes in real time. It takes the arguments of `worker.py`.

Daemons, Redis, sockets, threads and signals are real, and the ranks drive the simulated CUDA library. Only the sizes
are not: `hardware.py` charges the same functions as on the simulated site, with real sleeps.
"""

import json
import multiprocessing
import os
import random
import sys
import time
import traceback
from pathlib import Path
from types import SimpleNamespace

from scripts.harness.namespaces import end_with_parent
from tests.site import hardware, observations, tcp
from tests.site.log import Event
from tests.site.measurement import Measurement
from tests.site.spec import JOB
from tests.site.system import CORES, replace

GRACE_SECONDS = 120
COLLECTIVE_TIMEOUT = 300
PACKET = hardware.PIECE // 8
FORK = multiprocessing.get_context("fork")


class RealTime:
    """The part of the simulated kernel that `hardware.py` uses."""

    sleep = staticmethod(time.sleep)
    now = property(lambda self: time.monotonic())

    def __init__(self):
        self.random = random.Random()
        self.process = SimpleNamespace(name="site", node=None)

    def delay(self, seconds):
        return seconds


class SharedHardware(hardware.Hardware):
    """Hardware whose queues are shared by forked processes."""

    def __init__(self, spec):
        super().__init__(spec)
        self._shared = {resource: FORK.Value("d") for resource in self._busy_until}

    def _reserve(self, resource, *limits):
        with (shared := self._shared[resource]).get_lock():
            self._busy_until[resource] = shared.value
            seconds = super()._reserve(resource, *limits)
            shared.value = self._busy_until[resource]
        return seconds


def install(spec, record):
    """Patch this interpreter, from which all processes are forked."""
    replace(hardware, kernel=RealTime())
    replace(os, sched_getaffinity=lambda pid: set(range(CORES)))
    from baftd.system import cgroups

    replace(cgroups, usable_cores=lambda: CORES)
    hardware.install(spec)
    tcp.charge_receivers()
    observations.install(record)

    from baft_client.device.cuda import CudaRuntime
    from baftd.daemon.runtime.priority import ThreadPriorities
    from baftd.telemetry.log import Logger

    real_sendfile, real_register = os.sendfile, CudaRuntime.register_host

    def sendfile(socket, fd, offset, nbytes):
        if nbytes < hardware.PIECE:
            return real_sendfile(socket, fd, offset, nbytes)
        link, sent = hardware.kernel.process.node.hardware, 0
        for start in range(0, nbytes, PACKET):
            size = min(PACKET, nbytes - start)
            link.send(size, link)  # every node receives as much as it sends
            sent += real_sendfile(socket, fd, offset + sent, size)
        return sent

    def register_host(runtime, address, nbytes):
        hardware.use_memory(nbytes, "pin")
        real_register(runtime, address, nbytes)

    def write(logger, level, name, fields, *, exception):
        record(name, **{**logger._bound, **fields})
        if exception:
            record("escaped", traceback=traceback.format_exc())

    replace(os, sendfile=sendfile)
    replace(CudaRuntime, register_host=register_host)
    replace(Logger, _write=write)
    replace(ThreadPriorities, _change=lambda *args, **options: None)  # the modeled host has idle cores


def make_node(spec, root, name, redis_socket):
    from baftd.settings import load_settings

    flags = {f"{kind}_dir": str(root / name / kind) for kind in ("run", "state", "shm", "keys")}
    flags |= {"node": name, "durable_dir": str(root / "durable"), **spec.settings}
    if spec.nodes > 1:
        flags["redis"] = f"unix://{redis_socket}"
    settings = load_settings(flags, {}, files=[])
    settings.shm_dir.mkdir(parents=True)
    settings.run_dir.mkdir(mode=0o700)
    return SimpleNamespace(name=name, settings=settings, hardware=SharedHardware(spec))


def serve(node):
    from baftd.daemon.service import run_daemon

    run_daemon(node.settings, detached=True)


def train(node, spec, rank, collective):
    from baft_client.session import Session
    from scripts.harness.device.simulator import Simulator
    from scripts.harness.device.training import DeviceTrainer, Tensor
    from tests.site.trainer import UPDATE_SHARE

    rate = spec.rates.device_link / node.hardware.gb_per_byte
    device = Simulator(devices=1, to_host_rate=rate, hang_timeout=COLLECTIVE_TIMEOUT, trace=False)
    session = Session.attach(
        JOB, rank=rank, world=spec.world, incarnation=f"{1:032x}", settings=node.settings, engine="python"
    )
    session.collectives_ok = lambda: not collective.broken
    tensors = [Tensor(f"stage{rank}.w{index}", hardware.PIECE) for index in range(spec.shard_bytes // hardware.PIECE)]
    update_seconds = spec.step_seconds * UPDATE_SHARE + spec.skew * rank / spec.world
    trainer = DeviceTrainer(device, session, "cuda", tensors, kernel_time=spec.step_seconds - update_seconds)
    (stream,) = trainer.streams
    collective.wait()
    trainer.resume()
    while True:
        trainer.forward()
        device.synchronize(stream)
        collective.wait()
        trainer.fence()
        trainer.update()
        device.launch(stream, update_seconds)
        device.synchronize(stream)
        trainer.boundary()


def main(description, seed, directory, redis_socket):
    measurement, root, began, children = Measurement(**json.loads(description)), Path(directory), time.monotonic(), []
    spec, log = measurement.spec, os.open(root / "events", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def record(name, /, **fields):
        event = Event(time.monotonic() - began, hardware.kernel.process.name, name, fields)
        os.write(log, f"{json.dumps(event, default=str)}\n".encode())

    def start(name, function, node, *args):
        def run():
            end_with_parent()
            hardware.kernel.process = SimpleNamespace(name=f"{node.name}/{name}", node=node)
            hardware.kernel.random.seed(f"{seed}/{node.name}/{name}")
            function(node, *args)

        process = FORK.Process(target=run, name=f"{node.name}/{name}")
        process.start()
        children.append(process)
        return process

    def watch(seconds, done):
        deadline, directories = time.monotonic() + seconds, [node.settings.shm_dir for node in nodes]
        while time.monotonic() < deadline and not done():
            record("memory", **observations.memory(directories, spec.shard_bytes, spec.ranks_per_node))
            time.sleep(1)

    def exited():
        return [one.name for one in children if not one.is_alive()]

    install(spec, record)
    from scripts.harness.device.build import build_library

    build_library()
    (root / "durable").mkdir()
    nodes = [make_node(spec, root, f"n{number}", redis_socket) for number in range(spec.nodes)]
    collective = FORK.Barrier(spec.world, timeout=COLLECTIVE_TIMEOUT)
    try:
        daemons = [start("daemon", serve, node) for node in nodes]
        watch(60, lambda: exited() or all(node.settings.socket.exists() for node in nodes))
        for rank in range(spec.world):
            start(f"rank{rank}", train, nodes[rank // spec.ranks_per_node], spec, rank, collective)
        watch(COLLECTIVE_TIMEOUT, lambda: exited() or '"step_ended", {"step": 1}' in (root / "events").read_text())
        watch(measurement.seconds_until_signal(random.Random(seed)), exited)
        assert not exited(), f"{exited()} exited before the signal"
        record("preempted")
        for process in reversed(children):
            process.terminate()
        watch(GRACE_SECONDS, lambda: not any(one.is_alive() for one in daemons))
    finally:
        for process in children:
            process.kill()
            process.join(10)
        events = [Event(*json.loads(line)) for line in (root / "events").read_text().splitlines()]
        print(*(event for event in events if event.name not in observations.FREQUENT), sep="\n", flush=True)
    escaped = [str(event) for event in events if event.name == "escaped"]
    assert not escaped, escaped[0]
    rows = [(event.time, event.name, event.fields) for event in events]
    print("figures", json.dumps(observations.figures(rows, spec.world, spec.step_seconds)))


if __name__ == "__main__":
    main(*sys.argv[1:])
