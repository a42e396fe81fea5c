"""A deterministic NumPy trainer script, and `TrainerProcess`, through which tests control it.

`state_digest` computes the state after any step without running the trainer, so every restore can be compared with an
uninterrupted run. The script writes one JSON line per event.
"""

from __future__ import annotations

import ctypes
import hashlib
import json
import os
import queue
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from baftd.scheduling.events import EventKind, pack_order
from scripts.harness.daemon import ROOT, RunDirs

if TYPE_CHECKING:
    from scripts.harness.zygote import Forked, Zygote

ARRAYS = 4
ELEMENTS = 6000


def fresh_state(arrays: int = ARRAYS, elements: int = ELEMENTS) -> dict[str, npt.NDArray[np.float64]]:
    """Return the initial state."""
    return {f"layer{i}.weight": np.arange(elements, dtype=np.float64) * (i + 1) / 7 for i in range(arrays)}


def update(state: dict[str, npt.NDArray[np.float64]], step: int, rank: int) -> None:
    """Apply one training step in place."""
    for number, array in enumerate(state.values()):
        array *= 0.999
        array += (step + 1) * 0.01 + number + rank * 0.5


def digest(state: dict[str, npt.NDArray[np.float64]]) -> str:
    """Return a digest of the whole state."""
    found = hashlib.sha256()
    for name in sorted(state):
        found.update(state[name].tobytes())
    return found.hexdigest()[:24]


def state_digest(step: int, rank: int = 0, arrays: int = ARRAYS, elements: int = ELEMENTS) -> str:
    """Return the digest of an uninterrupted run's state after `step` steps."""
    state = fresh_state(arrays, elements)
    for number in range(step):
        update(state, number, rank)
    return digest(state)


# ---------------------------------------------------------------------------------------------- the trainer


def main() -> None:
    """Run the trainer with the JSON options in argv[1]; see `TrainerProcess`."""
    from baft_client.arrays import Part, attach_arrays
    from baft_client.engine.base import EngineHooks

    options: dict[str, Any] = json.loads(sys.argv[1])
    kill: dict[str, int] = options.get("kill") or {}
    rank = int(os.environ.get("RANK", "0"))
    state = fresh_state(options["arrays"], options["elements"])
    session: dict[str, Any] = {}
    if "chunk" in kill:
        session["engine_hooks"] = EngineHooks(hold=True)
    if options.get("engine"):
        session["engine"] = options["engine"]
    if options.get("replicas"):
        session["parts"] = {name: Part(array.shape, ((0, len(array)),)) for name, array in state.items()}
    if options.get("handler"):
        signal.signal(signal.SIGTERM, lambda *_: HANDLERS[options["handler"]]())
    checkpointer = attach_arrays(
        options["job"], state, extra=lambda: {"step": at, "note": "x" * 100}, strict=options.get("strict"), **session
    )
    at = 0
    stage: dict[str, Any] | None = options.get("stage")
    if stage is not None:
        register_stage(checkpointer.session, stage)

    def wait_for_parent(name: str) -> None:
        emit("waiting", at=name, step=at)
        while not select.select([0], [], [], 0.1)[0]:
            pass  # poll: a signal that arrives just before a blocking call is handled only after that call returns
        if not os.read(0, 1):  # any byte means continue
            os._exit(3)

    try:
        with checkpointer as ck:
            resume_options = {name: bool(options.get(name)) for name in ("fresh", "takeover", "reshard")}
            # Without a timeout, a fresh start gives its daemon only half a second, and then trains without it.
            waits = options.get("fresh") and ck.session.settings.socket.exists()
            first = ck.resume(**resume_options, timeout=ck.session.settings.connect_timeout if waits else None)
            token, plan = ck.session._state.token, ck.session._handshake.plan
            emit(
                "resumed", step=first, digest=digest(state), extra=ck.extra_restored.get("step"),
                epoch=token.epoch if token else 0, tier=plan.tier if plan else None,
            )  # fmt: skip
            if options.get("fork_worker"):
                fork_worker()
            if options.get("wait_at") == "resumed":
                wait_for_parent("resumed")
            for step in range(first, options["steps"]):
                time.sleep(options.get("pause", 0.0))
                if stage is not None:
                    run_stage(ck.session, stage, step + 1)
                if options.get("stuck_at") == step:
                    if options.get("seal_first"):
                        ck.session.hurry()
                    emit("stuck", step=step)
                    hang()
                with ck.update():
                    if kill.get("update") == step:
                        next(iter(state.values()))[:] += 1
                        os.kill(os.getpid(), signal.SIGKILL)
                    update(state, step, 0 if options.get("replicas") else rank)
                if options.get("settle", True) and step > first and not ck.session.fenced:
                    settled = ck.session.settle(10.0)
                    emit("settled", step=step, ok=settled, committed=ck.session._state.committed.get("memory", 0))
                if options.get("durable_every"):
                    wait_for_durable(ck.session, options["durable_every"])
                at = step + 1
                if options.get("skip_at") == at:
                    ck.session.skip(at, "the test says so")
                    ck._step = at
                    continue
                if kill.get("step") == at and "chunk" not in kill:
                    die_in_boundary()
                if kill.get("step") == at and "chunk" in kill:
                    hold_then_die(ck, kill["chunk"])
                else:
                    ck.step()
                    if "chunk" in kill:
                        ck.session._layout._control.set("hold_at", 1 << 40)
                if options.get("tell"):
                    emit("stepped", step=at)
                if options.get("save_at") == at:
                    saved = ck.save(timeout=20)
                    emit("saved", step=saved.step, tier=saved.tier, path=saved.path)
                if kill.get("step") == at:
                    os.kill(os.getpid(), signal.SIGKILL)
                if options.get("wait_at") == at:
                    wait_for_parent("step")
            if options.get("wait_at") == "end":
                wait_for_parent("end")
        emit("finished", step=at, digest=digest(state), counters=ck.counters.__dict__)
    except Exception as error:  # noqa: BLE001 - the test reads what it was
        emit("failed", error=type(error).__name__, text=str(error), exit_code=getattr(error, "exit_code", 1))
        sys.exit(getattr(error, "exit_code", 1))


HANDLERS = {"exit": lambda: sys.exit(7), "go_on": lambda: emit("signalled")}
"""SIGTERM handlers that a user program might install."""


def hang() -> None:
    """Block in C, like a collective whose peers have died, so that Python signal handlers no longer run."""
    mutex = ctypes.create_string_buffer(64)
    lock = ctypes.CDLL(None).pthread_mutex_lock
    lock(mutex)
    lock(mutex)


def wait_for_durable(session: Any, every: int) -> None:
    """Wait until the durable tier has caught up with the memory tier, to a multiple of `every` steps."""
    state = session._state

    def written() -> bool:
        committed = state.committed
        return bool(committed.get("durable", 0) // every >= committed.get("memory", 0) // every)

    with state.changed:
        if not state.changed.wait_for(written, 30.0):
            raise AssertionError(f"timed out waiting for a durable checkpoint; committed steps: {state.committed}")


def register_stage(session: Any, stage: dict[str, Any]) -> None:
    """Register this rank as a pipeline stage whose waits are copy windows."""
    from baftd.wire.messages import ScheduleInfo

    schedule = dict(stage["said"])
    session.schedule = ScheduleInfo(order=pack_order(tuple(one) for one in schedule.pop("order")), **schedule)
    session.stages = tuple(schedule["own"])
    session.windows.register("stage")


def run_stage(session: Any, stage: dict[str, Any], step: int) -> None:
    """Simulate one step's operations and waits by sleeping, and end with a barrier across all ranks."""
    begun = time.monotonic()
    for kind, number, micro, begin, end in stage["operations"]:
        if begun + begin - time.monotonic() > 2e-4:
            with record_wait(session, EventKind.WAIT_RECV):
                sleep_until(begun + begin)
        started = time.monotonic_ns()
        sleep_until(begun + end)
        session.recorder.add(EventKind(kind), number, micro, started, time.monotonic_ns())
    with record_wait(session, EventKind.WAIT_COLLECTIVE):
        sleep_until(begun + stage["period"])
        barrier(stage["meet"], session.rank, step)


@contextmanager
def record_wait(session: Any, kind: EventKind) -> Iterator[None]:
    """Open a copy window and record the wait."""
    began = time.monotonic_ns()
    with session.windows.waiting(kind):
        yield
    session.recorder.add(kind, -1, -1, began, time.monotonic_ns())


def barrier(path: str, rank: int, step: int) -> None:
    """Wait until every rank has reached `step`, using one counter per rank in a shared memory file."""
    counters = np.memmap(path, dtype=np.int64, mode="r+")
    counters[rank] = step
    deadline = time.monotonic() + 60
    while counters.min() < step:
        if time.monotonic() > deadline:
            raise AssertionError(f"rank {rank}: barrier timed out at step {step}; steps by rank: {counters.tolist()}")
        time.sleep(1e-4)


def sleep_until(moment: float) -> None:
    """Sleep until the given `time.monotonic` value."""
    time.sleep(max(0.0, moment - time.monotonic()))


def die_in_boundary() -> None:
    """Die inside the next step(), before this rank's own data is fully written, so the snapshot cannot be salvaged."""
    from baft_client.snapshot.shard_writer import ShardWriter

    ShardWriter._mark_boundary = lambda *_: os.kill(os.getpid(), signal.SIGKILL)  # type: ignore[method-assign]


def hold_then_die(checkpointer: Any, chunk: int) -> None:
    """Start a snapshot that pauses before chunk number `chunk`, and die there."""
    page = checkpointer.session._layout._control
    page.set("hold_at", chunk)
    # a newly received plan could defer the copy to the staging barrier
    checkpointer.session._snapshots._outside_rate = lambda: None
    copies = page.get("copies")
    checkpointer.step()
    deadline = time.monotonic() + 60
    while page.get("copies") == copies or page.get("chunks_done") != chunk:
        if time.monotonic() > deadline:
            raise AssertionError(f"the copy did not stop before chunk {chunk}: {page.read()}")
        time.sleep(0.0005)
    emit("dying", chunks=page.get("chunks_done"))
    os.kill(os.getpid(), signal.SIGKILL)


def fork_worker() -> None:
    """Fork a data loader worker that outlives its trainer."""
    pid = os.fork()
    if pid == 0:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        time.sleep(120)
        os._exit(0)
    emit("worker", pid=pid)


def emit(event: str, **fields: Any) -> None:
    """Write one event as a JSON line."""
    sys.stdout.write(json.dumps({"event": event, **fields}, default=str) + "\n")
    sys.stdout.flush()


# ---------------------------------------------------------------------------------------------- the handle


class TrainerProcess:
    """Controls one rank that runs as a separate process."""

    def __init__(
        self,
        dirs: RunDirs,
        *,
        steps: int,
        job: str = "fault",
        rank: int = 0,
        world: int = 1,
        incarnation: str = "",
        arrays: int = ARRAYS,
        elements: int = ELEMENTS,
        environ: dict[str, str] | None = None,
        zygote: Zygote | None = None,
        **options: Any,
    ) -> None:
        """Start the rank, forking it from `zygote` if given.

        `main` interprets the `options`: kill={"step": k, "chunk": c}, settle, pause, wait_at, fork_worker, engine,
        strict, fresh, takeover, reshard, stage, durable_every, tell (emit an event per step), replicas, stuck_at,
        seal_first (seal before getting stuck) and handler.
        """
        self.job, self.rank = job, rank
        self.events: list[dict[str, Any]] = []
        self._waits = False
        self._queue: queue.Queue[dict[str, Any] | None] = queue.Queue()
        env = dirs.environ(connect_timeout="20 s")
        env.update({"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", **(environ or {})})
        if world > 1:
            env.update({"RANK": str(rank), "WORLD_SIZE": str(world), "BAFTD_INCARNATION": incarnation})
        arguments = json.dumps({"steps": steps, "job": job, "arrays": arrays, "elements": elements, **options})
        self._log = Path(dirs.base, f"trainer-{rank}-{id(self):x}.log").open("ab")  # noqa: SIM115 - closed in close()
        self.process: subprocess.Popen[bytes] | Forked
        if zygote := zygote or dirs.zygote_for(env):
            self.process = zygote.start(
                "scripts.harness.numpy_trainer",
                [arguments],
                env=env,
                cwd=ROOT,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._log,
                place=dirs.place,
            )
        else:
            self.process = subprocess.Popen(
                [sys.executable, "-c", "from scripts.harness.numpy_trainer import main; main()", arguments],
                env=env,
                cwd=ROOT,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._log,
            )
        assert self.process.stdout is not None
        self._reader = threading.Thread(target=self._read, args=(self.process.stdout,), name="trainer-output")
        self._reader.start()

    def _read(self, stream: IO[bytes]) -> None:
        for line in stream:
            self._queue.put(json.loads(line))
        self._queue.put(None)

    def wait_for(self, event: str, timeout: float = 30.0) -> dict[str, Any]:
        """Return the next event of this kind, keeping earlier ones in `events`. Fail on timeout or end of output."""
        if event == "waiting" and self._waits:
            self._waits = False
            return self.events[-1]
        deadline = time.monotonic() + timeout
        while True:
            try:
                found = self._queue.get(timeout=max(0.01, deadline - time.monotonic()))
            except queue.Empty:
                raise AssertionError(f"no {event!r} within {timeout:g} s; so far: {self.events}") from None
            if found is None:
                self._queue.put(None)
                raise AssertionError(f"the trainer ended without {event!r}: {self.events}")
            self.events.append(found)
            if found["event"] == event:
                return found

    def proceed(self) -> None:
        """Let the trainer continue after a `waiting` event."""
        assert self.process.stdin is not None
        self.process.stdin.write(b"\n")
        self.process.stdin.flush()

    def wait(self, timeout: float = 30.0) -> int:
        """Wait for the exit, collect all events, and return the exit code (negative for a signal)."""
        status = self.process.wait(timeout)
        self._drain()
        return status

    def kill(self) -> None:
        """Send SIGKILL and wait."""
        self.process.kill()
        self.wait(10)

    def _drain(self) -> None:
        workers = [event["pid"] for event in self.events if event["event"] == "worker"]
        if not workers:  # a forked worker would keep the pipe open
            self._reader.join(10)
        while not self._queue.empty():
            found = self._queue.get_nowait()
            if found is not None:
                self.events.append(found)
        self._queue.put(None)

    @property
    def finished_waiting(self) -> bool:
        """Return True if the trainer is waiting for `proceed` or has exited."""
        return self.listen() or self._waits

    def listen(self) -> bool:
        """Move pending events into `events`, and return True if the output has ended."""
        while not self._queue.empty():
            found = self._queue.get_nowait()
            if found is None:
                self._queue.put(None)
                return True
            self.events.append(found)
            if found["event"] == "waiting":
                self._waits = True
        return False

    def has_connected(self, dirs: RunDirs) -> bool:
        """Return True if a daemon in `dirs` has logged this process's connection."""
        return any(
            f"event=hello job={self.job} rank={self.rank} pid={self.process.pid}" in log for _, log in dirs.logs()
        )

    def last(self, event: str) -> dict[str, Any] | None:
        """Return the newest event of this kind, if any."""
        return next((found for found in reversed(self.events) if found["event"] == event), None)

    @property
    def committed(self) -> int:
        """Return the newest step that this rank has seen committed to memory."""
        return max((e["committed"] or 0 for e in self.events if e["event"] == "settled"), default=0)

    def close(self) -> None:
        """Kill the trainer and its workers, and close the pipes."""
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait(10)
        for event in self.events:
            if event["event"] == "worker":
                try:
                    os.kill(event["pid"], signal.SIGKILL)
                except ProcessLookupError:
                    continue
        if self.process.stdin is not None:
            self.process.stdin.close()
        self._reader.join(10)
        if self.process.stdout is not None:
            self.process.stdout.close()
        self._log.close()

    def __enter__(self) -> TrainerProcess:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()
