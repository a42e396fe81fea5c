"""A minimal trainer for client tests: a few arrays, a session and the calls of a training loop."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from baft_client.session import Session
from baft_client.source import Outcome, Source
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.settings import Settings, load_settings
from tests.support.fakes.scripted_daemon import ScriptedDaemon

INCARNATION = "5e" * 16


class Places:
    """The directories of one test: a run directory with a short path, and one in shared memory."""

    def __init__(self) -> None:
        self.base = Path(tempfile.mkdtemp(prefix="baftd-c", dir="/tmp"))
        self.shm = Path(tempfile.mkdtemp(prefix="baftd-test-client-", dir="/dev/shm"))
        self.socket = self.base / "run" / "baftd.sock"

    def settings(self, **more: str) -> Settings:
        """Return trainer settings for these directories, with short timeouts."""
        flags = {
            "run_dir": str(self.socket.parent),
            "shm_dir": str(self.shm),
            "connect_timeout": "5 s",
            "restore_wait": "5 s",
            "rendezvous_timeout": "5 s",
            "declare_timeout": "5 s",
            **more,
        }
        return load_settings(flags=flags, environ={}, files=())

    def daemon(self, **options: Any) -> ScriptedDaemon:
        """Return a scripted daemon that has not been started."""
        return ScriptedDaemon(self.socket, self.shm, **options)

    def close(self) -> None:
        """Remove everything."""
        shutil.rmtree(self.base)
        shutil.rmtree(self.shm)


@contextmanager
def places() -> Iterator[Places]:
    """Create the directories for the duration of a block."""
    found = Places()
    try:
        yield found
    finally:
        found.close()


class Trainer:
    """One rank with `tensors` stable float32 arrays of `size` elements and one volatile array."""

    def __init__(
        self,
        where: Places,
        *,
        tensors: int = 3,
        size: int = 1000,
        options: dict[str, str] | None = None,
        **session: Any,
    ) -> None:
        self.arrays: dict[str, npt.NDArray[Any]] = {
            f"w{i}": np.arange(size, dtype=np.float32) + i for i in range(tensors)
        }
        self.arrays["buffer"] = np.zeros(100, dtype=np.int64)
        self.small: dict[str, object] = {"seed": 1}
        self.versions = dict.fromkeys(self.arrays, 0)
        self.step = self.updates = 0
        self.sources: list[Source] = []
        self.build()
        session.setdefault("rank", 0)
        session.setdefault("world", 1)
        session.setdefault("incarnation", INCARNATION)
        self.session = Session.attach("job", settings=where.settings(**(options or {})), framework="test", **session)

    def build(self) -> None:
        """Rebuild the sources after `arrays` has changed."""
        self.sources = [self.source(name, array) for name, array in self.arrays.items()]

    def source(self, name: str, array: npt.NDArray[Any]) -> Source:
        """Build a source whose version counter the test increments manually."""
        entry = TensorEntry(
            name=name,
            dtype={"float32": "F32", "int64": "I64"}[array.dtype.name],
            shape=array.shape,
            nbytes=array.nbytes,
            kind="volatile" if name == "buffer" else "stable",
        )
        return Source(
            entry=entry,
            address=array.ctypes.data,
            keep=array,
            itemsize=array.itemsize,
            identity=self.identity(name),
            witness=lambda: self.identity(name),
        )

    def identity(self, name: str) -> tuple[int, ...]:
        """Return an array's (address, size, version)."""
        array = self.arrays[name]
        return array.ctypes.data, array.nbytes, self.versions[name]

    def join(self, **options: Any) -> Trainer:
        """Run the rendezvous without loading any state."""
        self.session.resume(**options)
        self.session.restored()
        return self

    def boundary(self, **options: Any) -> Outcome:
        """End the next step."""
        self.step += 1
        for source in self.sources:
            source.keep = self.arrays[source.entry.name]
            source.identity = self.identity(source.entry.name)
            source.address = source.identity[0]
        return self.session.boundary(self.step, self.updates, self.sources, self.small, **options)

    def fence(self) -> Outcome:
        """Run the staging barrier."""
        return self.session.fence(self.updates)

    def update(self) -> None:
        """Modify every array."""
        self.updates += 1
        for array in self.arrays.values():
            array += 1

    def one_step(self) -> Outcome:
        """Run an update, a boundary and, if a snapshot began, the barrier. Return the last outcome."""
        self.update()
        outcome = self.boundary()
        return self.fence() if outcome.kind == "began" else outcome

    def wait_for_grant(self, timeout: float = 20.0) -> None:
        """Wait until a slot is granted for the next step."""
        state = self.session._state
        with state.changed:
            assert state.changed.wait_for(lambda: state.granted > 0, timeout)

    def bytes(self) -> dict[str, bytes]:
        """Return a copy of the arrays' contents."""
        return {name: array.tobytes() for name, array in self.arrays.items()}

    def close(self) -> None:
        """Close the session."""
        self.session.close()

    def __enter__(self) -> Trainer:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()
