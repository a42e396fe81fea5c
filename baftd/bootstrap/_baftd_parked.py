"""A parked process: repeat the imports of a journal, wait, and then take the place of a process that is starting.

It has the command line of that process and waits inside `sitecustomize`. At the handover it simply returns, or a fork
of it does, and the interpreter runs the script as it always does.
"""

from __future__ import annotations

import gc
import os
import select
import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    import socket
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from typing import Any, NoReturn

if TYPE_CHECKING or __package__:
    from baftd.bootstrap import _baftd_fork as fork
    from baftd.bootstrap import _baftd_imports as imports
    from baftd.bootstrap import _baftd_libraries as libraries
    from baftd.bootstrap import _baftd_state as state
    from baftd.bootstrap import _baftd_warm as warm
else:
    import _baftd_fork as fork
    import _baftd_imports as imports
    import _baftd_libraries as libraries
    import _baftd_state as state
    import _baftd_warm as warm

DEVICES = ("/dev/nvidia", "/dev/davinci", "/dev/devmm_svm", "/dev/kfd", "/dev/dri/", "/dev/accel", "/dev/dxg")
FOLLOW_INTERVAL = 0.5
"""Seconds between reads of the journal, which grows while the recorded process runs."""
SETTLE_TIME = 1.0
"""Seconds without new entries after which the process counts as ready."""
CPU_SLICE = 0.05
BUSY_SHARE = 1 / 3
"""The share of one core that imports take while other processes compete for it."""


def park(channel: socket.socket, journal: str, program: str, limit: str, limit_reason: str, mode: str) -> None:
    """Preload the journal up to the module `limit`, and return after the handover. Exit if there is none.

    `mode` is "predicted" if the journal is from another node, so that the ranks in the environment are placeholders.
    """
    _Parked(channel, journal, program, (limit, limit_reason), mode).run()


class _Parked(imports.ImportWatcher):
    def __init__(self, channel: socket.socket, journal: str, program: str, limit: tuple[str, str], mode: str) -> None:
        self._is_predicted = mode == "predicted"
        self._home = {"-c": "", "-m": os.getcwd()}.get(sys.argv[0], os.path.dirname(os.path.realpath(program)))
        self._channel = channel
        self._journal = journal
        self._limit, self._limit_reason = limit
        self._catalog = libraries.Catalog(program)
        self._forker = fork.Forker()
        self._loaded: set[str] = set()
        """The distributions from which modules are loaded."""
        self._position = 0
        self._stopped = ""
        """Why nothing more is preloaded."""
        self._omitted = False
        self._collected = 0
        """The number of modules when the process last became ready, or 0."""
        self._importing = ""
        self._configured: dict[str, int] = {}
        self._path = list(sys.path)
        self._restore: dict[str, str | None] = {}
        """The previous values of the variables that the script's calls will set again."""
        self._read: set[str] = set()
        self._stamps: dict[str, str] = {}
        self._distributions: dict[str, list[str]] = {}
        self._slice = (time.monotonic(), time.process_time())

    def run(self) -> None:
        title = warm.set_title(b"baft-parked")
        warm.set_name("baft-parked")
        environ_class = self._watch_reads()
        self.install()
        while True:
            self._wait()
            (kind, *fields), streams = warm.receive(self._channel)
            if kind != "run":
                os._exit(0)
            name, *variables = fields
            self._check_unchanged(variables)
            for stream in (sys.stdout, sys.stderr):  # or each fork would add the same text to their shared files
                stream.flush()
            # A process that is still importing would compete with its copy, which imports the same.
            pid = self._forker.fork() if self._collected and self._forker.is_safe(streams) else None
            if pid != 0:
                warm.send(self._channel, "running", pid or os.getpid(), *self._summary())
            if not pid:
                break
            for descriptor in streams:
                os.close(descriptor)
        self._forker.close()
        self.uninstall()
        os.environ.__class__ = environ_class
        self._take_environment(variables)
        warm.set_title(title)
        warm.set_name(name)
        _take_streams(streams)
        imports.Recorder(self._journal, self._catalog).install()

    def _summary(self) -> list[str]:
        """Return why imports were left out, or "", followed by the libraries that are loaded."""
        return [self._stopped if self._omitted else "", *(name for name in libraries.LIBRARIES if name in self._loaded)]

    def _exported(self) -> set[str]:
        """Return what the interpreter's startup and the imports have set, each as NAME=VALUE."""
        current = {f"{name}={value}" for name, value in {**os.environ, **self._restore}.items() if value is not None}
        with open("/proc/self/environ", "rb") as file:
            return current.difference(warm.decode(file.read()))

    def _wait(self) -> None:
        """Follow the journal until a message arrives."""
        settled_at = time.monotonic() + SETTLE_TIME * bool(self._collected)
        while not self._is_wanted(0):
            if self._follow():
                settled_at = time.monotonic() + SETTLE_TIME
            elif time.monotonic() >= settled_at:
                settled_at = float("inf")
                if len(sys.modules) != self._collected:
                    gc.collect()  # or the first step would pay for it
                    self._collected = len(sys.modules)
                warm.send(self._channel, "preloaded", self._position, sys.executable, *self._exported())
                warm.send(self._channel, "ready", *self._summary())
            self._is_wanted(FOLLOW_INTERVAL)

    def _is_wanted(self, timeout: float) -> bool:
        poller = select.poll()
        poller.register(self._channel, select.POLLIN)
        return bool(poller.poll(1000 * timeout))

    def _follow(self) -> bool:
        """Process the new entries of the journal, and return whether there were any."""
        with open(self._journal, "rb") as file:
            file.seek(self._position)
            entries = file.read().split(imports.END_OF_ENTRY)[:-1]
        for entry in entries:
            if self._is_wanted(0):
                break
            self._position += len(entry) + len(imports.END_OF_ENTRY)
            kind, *fields = warm.decode(entry)
            if kind == "import" and fields[0] == self._limit:
                self._stopped = self._stopped or self._limit_reason
            if self._stopped:
                self._omitted |= kind == "import" and fields[0] not in sys.modules
            elif kind == "import":
                self._preload(fields[0])
            elif kind == "path":
                self._path = fields
            elif kind == "home":
                self._path = [self._home, *sys.path]
            elif kind == "partial" and self._is_predicted:
                self._stopped, self._omitted = fields[0], True
            elif kind == "set":
                self._restore.setdefault(fields[0], os.environ.get(fields[0]))
                _set_variable(*fields)
            elif kind == "state":
                self._configured[fields[0]] = int(fields[1])
            elif kind == "source":
                self._stamps.setdefault(fields[0], fields[1])
            elif kind == "stop":
                self._stopped = fields[0]
        return bool(entries)

    def _preload(self, name: str) -> None:
        if name in sys.modules:
            return
        for directory in set(self._path) - self._distributions.keys():
            self._distributions[directory] = libraries.distributions(directory)
        base, sys.path[:] = list(sys.path), self._path
        self._importing, generators = name, fork.generator_states()
        generators.pop("random", None)  # until the script seeds it, a draw is as arbitrary as in a cold start
        try:
            used = state.used_by(lambda: __import__(name), self._configured)
        except BaseException as error:  # noqa: BLE001  the script gets the error when it imports the module itself
            self._give_up(f"importing {name} raises {type(error).__name__}")
        if used:
            self._give_up(f"importing {name} uses {used[0]}, which the script has configured. Import it earlier")
        if self._is_predicted and self._read:
            self._give_up(f"importing {name} reads {min(self._read)}, which a spare does not know yet")
        if device := _open_device():
            self._give_up(f"importing {name} opens {device}")
        if not generators.items() <= fork.generator_states().items():
            self._give_up(f"importing {name} uses a global random number generator")
        self._importing = ""
        known = [index for index, entry in enumerate(sys.path) if entry in self._path] or [0]
        appended = [entry for entry in sys.path[known[0] :] if entry not in self._path]
        sys.path[:] = [*sys.path[: known[0]], *base, *appended]  # keep what the library has added

    def before_import(self, spec: ModuleSpec) -> None:
        """Keep the project's code from running, and yield the CPU to the training."""
        if self._importing and (file := imports.file_of(spec)):
            trust, distribution = self._catalog.classify(spec.name, file)
            is_parent = self._is_predicted and self._importing.startswith(f"{spec.name}.")
            is_dependency = spec.name != self._importing and not is_parent and not _is_loading_plugin()
            is_generated = self._forker.is_temporary(file)
            if trust < (libraries.DEPENDENCY if is_dependency else libraries.LIBRARY) and not is_generated:
                self._give_up(f"importing {self._importing} imports {spec.name}, which is not a known library")
            self._loaded.add(distribution)
            self._stamps[file] = imports.stamp(file)
        self._yield_cpu()

    def after_import(self, spec: ModuleSpec) -> None:
        """Note the initial state of a module."""
        self._forker.on_loaded(spec.name)

    def _yield_cpu(self) -> None:
        """Pause if other processes compete for the CPU."""
        elapsed, used = time.monotonic() - self._slice[0], time.process_time() - self._slice[1]
        if used >= CPU_SLICE:
            # A lower priority would be simpler, but an unprivileged process cannot raise it again.
            if elapsed > 1.25 * used:
                self._is_wanted(max(0.0, used / BUSY_SHARE - elapsed))
            self._slice = (time.monotonic(), time.process_time())

    def _give_up(self, reason: str) -> NoReturn:
        """Ask for a replacement that stops before the current import."""
        warm.send(self._channel, "limit", self._importing, reason)
        os._exit(0)

    def _watch_reads(self) -> Any:
        """Note which per-attempt variables the imports look up, and return the original class of `os.environ`."""
        original: Any = type(os.environ)
        read = self._read
        watched = imports.PLACEMENT_VARIABLES
        if not self._is_predicted:
            watched |= imports.COMPILER_DIRECTORY_VARIABLES

        class Watched(original):  # type: ignore[misc]
            def __getitem__(self, name: str) -> Any:
                # Copies of the whole environment iterate over it, and are passed to child processes.
                if name in watched and not isinstance(name, Listed):
                    read.add(name)
                return super().__getitem__(name)

            def __iter__(self) -> Any:
                return (Listed(name) if name in watched else name for name in super().__iter__())

        class Listed(str):
            pass

        os.environ.__class__ = Watched
        return original

    def _take_environment(self, variables: Sequence[str]) -> None:
        """Apply the differences, each NAME=VALUE, NAME or --OPTION=VALUE, and keep what the imports have set."""
        for name, value in self._restore.items():
            _set_variable(name, value)
        for variable in variables:
            name, is_set, text = variable.partition("=")
            if name.startswith("--"):
                sys.argv[[word.partition("=")[0] for word in sys.argv].index(name)] = variable
            else:
                _set_variable(name, text if is_set else None)

    def _check_unchanged(self, variables: Sequence[str]) -> None:
        for name in sorted(self._read.intersection(variable.partition("=")[0] for variable in variables)):
            self._refuse(f"{name} has changed, and a library reads it when it is imported")
        for directory, installed in self._distributions.items():
            if libraries.distributions(directory) != installed:
                self._refuse(f"packages were installed or removed in {directory}")
        for path, stamp in self._stamps.items():
            if imports.stamp(path) != stamp:
                self._refuse(f"{path} has changed")

    def _refuse(self, reason: str) -> NoReturn:
        warm.send(self._channel, "refused", reason)
        os._exit(0)


def _set_variable(name: str, value: str | None = None) -> None:
    if value is None:
        os.environ.pop(name, None)
    else:
        os.environ[name] = value


def _is_loading_plugin() -> bool:
    """Return whether the current import is that of an entry point, which any project can register."""
    frame = sys._getframe()
    while frame.f_back is not None and frame.f_code.co_name != "<module>":
        if frame.f_code.co_name == "load" and "EntryPoint" in frame.f_globals:
            return True
        frame = frame.f_back
    return False


def _open_device() -> str | None:
    if state.namespace(sys.modules.get("jax._src.xla_bridge")).get("_backends"):  # the script may yet configure them
        return "JAX's devices"
    for descriptor in os.listdir("/proc/self/fd"):
        try:
            target = os.readlink(f"/proc/self/fd/{descriptor}")
        except FileNotFoundError:
            continue
        if target.startswith(DEVICES):
            return target
    return None


def _take_streams(streams: Sequence[int]) -> None:
    """Switch to the standard streams of the stand-in, and print what the imports have printed."""
    printed = [os.pread(number, os.fstat(number).st_size, 0) for number in (1, 2)]
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)
    standard: Any = sys.__stdout__
    standard.reconfigure(line_buffering=os.isatty(1) and not standard.write_through)
    for number, data in enumerate(printed, 1):
        with open(number, "wb", closefd=False) as file:
            file.write(data)
