"""Record, in order, the libraries that a process imports, so that a parked process can import them ahead of time.

The entries of the journal are:

    import NAME        a library module that was imported from outside any library's import
    path ENTRY...      `sys.path` from here on
    set NAME [VALUE]   a library function set or removed a variable
    state KEY LEVEL    the script has configured this part of `tracked_state`, so a later import must not use it
    source PATH STAMP  a file that is not preloaded, and whose code decides what the journal holds
    stop REASON        later imports may depend on what the script has done
    packages DIRECTORY the script has added installed packages to `sys.path`, which another node cannot repeat

A journal from another node also has these:

    home               `sys.path` is the parked process's own, with the script's directory
    partial REASON     the rest is missing until the process has run on this node
"""

from __future__ import annotations

import os
import sys
from _thread import get_ident

TYPE_CHECKING = False
if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec
    from types import FrameType
    from typing import Any

if TYPE_CHECKING or __package__:
    from baftd.bootstrap import _baftd_libraries as libraries
    from baftd.bootstrap import _baftd_state as state
    from baftd.bootstrap._baftd_warm import encode
else:
    import _baftd_libraries as libraries
    import _baftd_state as state
    from _baftd_warm import encode

END_OF_ENTRY = b"\1\n"
PER_ATTEMPT_VARIABLES = frozenset(
    {
        "BAFT_RESTART_COUNT", "BAFT_RUN_DIR", "BAFTD_INCARNATION", "BAFT_AUTO_ATTACH_ATTEMPT", "MASTER_ADDR",
        "MASTER_PORT", "TORCHELASTIC_RUN_ID", "TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_ERROR_FILE",
        "TORCHELASTIC_TIMER_FILE", "MS_SCHED_PORT", "BAFT_RESUME_JOB", "MS_BAFT_RUN_ID", "BAFT_LAUNCHER",
    }
)  # fmt: skip
"""These may differ between a parked process and the attempt that uses it, unless an import has read them."""
PLACEMENT_VARIABLES = frozenset(
    {
        "NODE_RANK", "NNODES", "BAFT_ATTEMPT_ID", "RANK", "WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE", "ROLE_RANK",
        "ROLE_WORLD_SIZE", "MS_SCHED_HOST", "MS_NODE_ID", "MS_WORKER_NUM", "RANK_ID", "RANK_SIZE",
        "JAX_COORDINATOR_ADDRESS",
        *(f"{by}_{name}" for by in ("BAFT", "PET") for name in ("NODE_RANK", "NNODES", "MASTER_ADDR", "MASTER_PORT")),
    }
) | PER_ATTEMPT_VARIABLES  # fmt: skip
"""The same under `--nnodes`."""
COMPILER_DIRECTORY_VARIABLES = frozenset({"TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"})
"""These also depend on the node rank, but a spare's imports may read them. They then name directories of its own, and
the compilers read them again whenever they compile."""

_importlib: Any = sys.modules["_frozen_importlib"]


def stamp(path: str) -> str:
    """Return a value that changes when a file is modified, replaced or removed."""
    try:
        found = os.stat(path)
    except OSError:
        return ""
    return f"{found.st_ino}:{found.st_size}:{found.st_mtime_ns}"


def file_of(spec: ModuleSpec) -> str | None:
    """Return a module's file, or None if it is built in, generated or a namespace."""
    return spec.origin if spec.has_location else None


class ImportWatcher:
    """Observes each module that is loaded, whichever finder has found it."""

    def install(self) -> None:
        """Start watching."""
        self._load = _importlib._load_unlocked

        def load(spec: ModuleSpec) -> object:
            self.before_import(spec)
            try:
                return self._load(spec)
            finally:
                self.after_import(spec)

        # Tracebacks and the `stacklevel` of warnings skip the frames that have importlib's file name.
        load.__code__ = load.__code__.replace(co_filename=self._load.__code__.co_filename)
        _importlib._load_unlocked = load

    def uninstall(self) -> None:
        """Stop watching."""
        _importlib._load_unlocked = self._load

    def before_import(self, spec: ModuleSpec) -> None:
        """Handle a module whose code is about to run."""
        raise NotImplementedError

    def after_import(self, spec: ModuleSpec) -> None:
        """Handle a module whose code has run or failed."""
        raise NotImplementedError


class Recorder(ImportWatcher):
    """Appends this process's imports to a journal. Forked children record nothing."""

    def __init__(self, journal: str, catalog: libraries.Catalog) -> None:
        self._journal, self._catalog = journal, catalog
        self._pid = os.getpid()
        self._path: list[str] = []
        self._initial_path = tuple(f"{entry}/" for entry in sys.path)
        self._importing: dict[int, ModuleSpec] = {}
        """For each thread that is importing a library, the outermost module."""
        self._ambient, self._tracked = state.ambient_state(), state.tracked_state()
        """The state after the last import of a library. What differs at the next one is the work of the script."""
        self._cold_modules = {"__main__"}
        self._attributes = state.Attributes()
        for name in sys.modules.keys() - {"sys"}:  # its hooks are meant to be replaced
            self._attributes.add(name)

    def install(self) -> None:
        """Start recording."""
        putenv, unsetenv = os.putenv, os.unsetenv

        def watched_putenv(name: Any, value: Any) -> None:
            putenv(name, value)
            self._on_variable(os.fsdecode(name), os.fsdecode(value))

        def watched_unsetenv(name: Any) -> None:
            unsetenv(name)
            self._on_variable(os.fsdecode(name))

        os.putenv, os.unsetenv = watched_putenv, watched_unsetenv  # `os.environ` calls them
        super().install()
        if os.path.isfile(sys.argv[0]):
            self._write_source(os.path.abspath(sys.argv[0]))

    def before_import(self, spec: ModuleSpec) -> None:
        """Record an import, unless it is part of a library's import."""
        if self._pid != os.getpid() or get_ident() in self._importing:
            return
        file = file_of(spec)
        if self._catalog.classify(spec.name, file)[0] < libraries.LIBRARY:
            self._cold_modules.add(spec.name)
            if file and self._trust(self._caller()) != libraries.LIBRARY:  # libraries import files that they generate
                self._write_source(file)
            return
        self._importing[get_ident()] = spec
        if len(self._importing) == 1:
            self._read_state(spec.name)
        if self._path != sys.path:
            self._path = list(sys.path)
            self._write("path", *sys.path)
            for entry in map(str, sys.path):
                if not f"{entry}/".startswith(self._initial_path) and libraries.distributions(entry):
                    self._write("packages", entry)
        self._write("import", spec.name)

    def after_import(self, spec: ModuleSpec) -> None:
        """Note the state that a library's import has left."""
        if (outermost := self._importing.get(get_ident())) is not None:
            self._attributes.add(spec.name)
            if outermost is spec:
                self._read_state()
                del self._importing[get_ident()]

    def _read_state(self, next_module: str = "") -> None:
        try:
            ambient, tracked = state.ambient_state(), state.tracked_state()
            if next_module:
                self._record_changes(next_module, ambient, tracked)
            self._ambient, self._tracked = ambient, tracked
        except Exception as error:  # noqa: BLE001  the script may have replaced anything, and its import must succeed
            self._write("stop", f"the state of the process cannot be read ({error!r})")

    def _record_changes(self, module: str, ambient: dict[str, object], tracked: dict[str, Any]) -> None:
        for key in state.changes(self._tracked, tracked):
            self._write("state", key, tracked.get(key, [0])[0] if key.startswith(state.LOGGER) else 0)
        changed = state.changes(self._ambient, ambient)
        for owner, name, value, is_new in self._attributes.changed():
            if self._is_patch(owner, value, is_new):
                changed.append(f"{owner}.{name}")
        if changed:
            self._write("stop", f"the script changes {changed[0]} before {module} is imported. Import that earlier")

    def _is_patch(self, owner: str, value: Any, is_new: bool) -> bool:
        """Return whether an attribute of the module `owner` is foreign code, and not one that it defines lazily."""
        if type(value) is type(stamp):
            module = value.__globals__.get("__name__")
        elif issubclass(type(value), type):
            module = value.__module__
        else:
            return type(value).__name__ == "partial" and (not is_new or self._is_patch(owner, value.func, is_new))
        if module not in self._cold_modules:
            return False
        return not (is_new and self._catalog.requires(self._distribution(owner), self._distribution(module)))

    def _distribution(self, module: str) -> str:
        return self._catalog.classify(module, state.namespace(sys.modules.get(module)).get("__file__"))[1]

    def _on_variable(self, name: str, *value: str) -> None:
        current = os.environ._data.get(os.fsencode(name))  # type: ignore[attr-defined]
        unchanged = current == (os.fsencode(value[0]) if value else None)
        if unchanged or name in PER_ATTEMPT_VARIABLES or get_ident() in self._importing:
            return
        frame = self._caller()
        if self._trust(frame) == libraries.LIBRARY:
            self._write("set", name, *value)
        else:
            place = f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
            self._write("stop", f"{place} changes {name}. Set it in the environment of `baftd run` instead")

    def _trust(self, frame: FrameType) -> int:
        return self._catalog.classify(str(frame.f_globals.get("__name__")), frame.f_globals.get("__file__"))[0]

    def _caller(self) -> FrameType:
        """Return the innermost frame outside this module and the standard library."""
        frame = sys._getframe()
        while frame.f_back is not None and (frame.f_globals is globals() or self._trust(frame) == libraries.STANDARD):
            frame = frame.f_back
        return frame

    def _write_source(self, path: str) -> None:
        self._write("source", path, stamp(path))

    def _write(self, *fields: object) -> None:
        if self._pid != os.getpid():
            return
        try:  # no descriptor is kept, because the script may close it
            with open(self._journal, "ab") as file:
                file.write(encode(*fields) + END_OF_ENTRY)
        except OSError:  # `baftd run` has ended, or this process has changed its user
            self._pid = 0
