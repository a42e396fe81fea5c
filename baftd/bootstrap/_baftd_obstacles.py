"""Decide whether a copy of this process would lose nothing and share nothing."""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal
    from collections.abc import Iterator
    from typing import Any
else:
    import _signal as signal

if TYPE_CHECKING or __package__:
    from baftd.bootstrap import _baftd_proc as proc
else:
    import _baftd_proc as proc

_GENERATORS = {"numpy.random": "get_state", "torch": "default_generator"}


class CannotFork(Exception):
    """The process has something that a copy would lose or share. The message names it."""


class ObstacleWatch:
    """Follows the imports, and finds what they have left that cannot be copied. Create it before the first import.

    Attributes:
        inherited: The descriptors that the process got from its parent, with the identities of their files.
    """

    def __init__(self) -> None:
        numbers = proc.open_descriptors()
        self.inherited = {number: _file_id(number) for number in numbers if os.get_inheritable(number)}
        self._initial: dict[str, Any] = {}
        """The state of each global generator after its import."""
        self._logs: dict[int, str] = {}
        """The files that the imports have opened for appending, which copies can share."""
        self._temporary: list[str] = []
        """The random parts of the names that `tempfile` has used."""
        for name in (*_GENERATORS, "tempfile"):
            self.on_loaded(name)

    def on_loaded(self, name: str) -> None:
        """Observe the modules whose state can become an obstacle. Call this after each import."""
        module = sys.modules.get(name)  # one of the project may have the same name
        if name in _GENERATORS and hasattr(module, _GENERATORS[name]):
            self._initial[name] = _generator_state(name)
        elif name == "tempfile" and hasattr(module, "_get_candidate_names"):
            self._watch_names(module)

    def _watch_names(self, module: Any) -> None:
        names: Iterator[str] = module._get_candidate_names()

        def next_name() -> str:
            self._temporary.append(found := next(names))
            return found

        module._name_sequence = iter(next_name, None)

    def close(self) -> None:
        """Stop watching `tempfile`."""
        if (module := sys.modules.get("tempfile")) is not None:
            vars(module)["_name_sequence"] = None

    def check(self) -> None:
        """Raise `CannotFork` if the process is known to have anything of the kind. Only a fork sees all threads."""
        self._check_descriptors()
        for permissions, file in sorted(proc.mappings()):
            if file.startswith("/dev/") and not file.startswith(("/dev/shm/", "/dev/zero")):
                raise CannotFork(f"has mapped {file}")
            if "w" in permissions and "s" in permissions:
                raise CannotFork("has shared memory")
        if len(sys._current_frames()) > 1 or len(set(proc.thread_names())) > 1:
            raise CannotFork("has started a thread")
        if _has_children():
            raise CannotFork("has started a process")
        if signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN:
            raise CannotFork("ignores SIGCHLD")
        if any(signal.getitimer(timer)[0] for timer in (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)):
            raise CannotFork("has set a timer")
        if self._temporary:  # the first copy to exit would remove it
            entries = " ".join(os.listdir(sys.modules["tempfile"].gettempdir()))
            if any(name in entries for name in self._temporary):
                raise CannotFork("keeps a temporary file")
        for name, initial in self._initial.items():  # a seed cannot be told from a draw, which would be repeated
            if _generator_state(name) != initial:
                raise CannotFork(f"has used the generator of {name}")

    def _check_descriptors(self) -> None:
        numbers = proc.open_descriptors()
        if any(number not in numbers or _file_id(number) != known for number, known in self.inherited.items()):
            raise CannotFork("has replaced a standard stream")
        self._logs = {number: os.readlink(f"/proc/self/fd/{number}") for number in numbers - self.inherited.keys()}
        for number, path in self._logs.items():
            with open(f"/proc/self/fdinfo/{number}", "rb") as file:
                info = file.read()
            is_appended = int(info.split()[3], 8) & (os.O_APPEND | os.O_ACCMODE) == os.O_APPEND | os.O_WRONLY
            if not is_appended or b"lock:" in info or not os.path.isfile(path):
                raise CannotFork(f"has opened {path}")

    def find_change(self) -> str:
        """Return why a file that is open for appending is no longer the one at its path, or ""."""
        for number, path in self._logs.items():
            if not os.path.exists(path) or not os.path.samestat(os.fstat(number), os.stat(path)):
                return f"{path} has been replaced"
        return ""


def _file_id(descriptor: int) -> tuple[int, int]:
    found = os.fstat(descriptor)
    return found.st_dev, found.st_ino


def _generator_state(name: str) -> Any:
    module = sys.modules[name]
    if name == "numpy.random":
        _, keys, *rest = module.get_state()
        return (keys.tobytes(), *rest)
    return module.default_generator.get_state().tolist()


def _has_children() -> bool:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True
