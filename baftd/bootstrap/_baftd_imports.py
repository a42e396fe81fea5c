"""Record, in order, the libraries that a process imports, so that a parked process can import them ahead of time.

The entries of the journal are:

    import NAME        a library module that was imported from outside any library's import
    path ENTRY...      `sys.path` from here on
    set NAME [VALUE]   a library function set or removed a variable
    random             the script may have seeded `random`, so a later import must not use it
    source PATH STAMP  a file of the user's own, which is never preloaded
    stop REASON        later imports may depend on what the script has done
"""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from types import FrameType
    from typing import Any

if TYPE_CHECKING or __package__:
    from baftd.bootstrap._baftd_warm import encode
else:
    from _baftd_warm import encode

END_OF_ENTRY = b"\1\n"
PER_ATTEMPT_VARIABLES = frozenset(
    {
        "BAFT_RESTART_COUNT", "BAFT_RUN_DIR", "BAFTD_INCARNATION", "BAFT_AUTO_ATTACH_ATTEMPT", "MASTER_ADDR",
        "MASTER_PORT", "TORCHELASTIC_RUN_ID", "TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_ERROR_FILE",
        "TORCHELASTIC_TIMER_FILE", "MS_SCHED_PORT",
    }
)  # fmt: skip
"""These may differ between a parked process and the attempt that uses it, unless an import has read them."""

_OWN_PACKAGES = ("baftd", "baft_client", "baft_torch", "baft_mindspore", "baft_jax")  # even in a source checkout
_PLUMBING = ("importlib", "_frozen_importlib", "_frozen_importlib_external", "os", "collections", "_baftd_imports")
_STANDARD_LIBRARY = os.path.dirname(os.__file__)
_PathFinder: Any = sys.modules["_frozen_importlib_external"].PathFinder


def stamp(path: str) -> str:
    """Return a value that changes when a file is modified, replaced or removed."""
    try:
        found = os.stat(path)
    except OSError:
        return ""
    return f"{found.st_ino}:{found.st_size}:{found.st_mtime_ns}"


def distributions(directory: str) -> list[str]:
    """Return the names and versions of the packages that are installed in a directory."""
    try:
        return sorted(name for name in os.listdir(directory or ".") if name.endswith(".dist-info"))
    except OSError:
        return []


def is_on_path(name: str, path: Sequence[str]) -> bool:
    """Return whether a top-level module with code is found in one of the directories `path`."""
    spec = _PathFinder.find_spec(name, path)
    return spec is not None and spec.origin is not None


class ImportWatcher:
    """A finder that finds nothing, and calls `on_import` before each module is loaded."""

    def __init__(self) -> None:
        self._own: dict[str, bool] = {"__main__": True, **dict.fromkeys(_OWN_PACKAGES, False)}
        self._installed = {_STANDARD_LIBRARY: True, os.path.join(_STANDARD_LIBRARY, "lib-dynload"): True}

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> None:
        """Observe an import. `importlib.util.find_spec()` also gets here, but loads nothing."""
        frame = sys._getframe(1).f_back
        if frame is not None and frame.f_code.co_name == "_find_and_load_unlocked":
            self.on_import(name, path, frame)

    def on_import(self, name: str, path: Sequence[str] | None, frame: FrameType) -> None:
        """Handle the import of `name`, whose parent package has the `__path__` `path`."""
        raise NotImplementedError

    def is_own(self, name: str) -> bool:
        """Return whether a module is the user's own, as opposed to installed or missing."""
        package = name.partition(".")[0]
        if package not in self._own:
            spec = None if package in sys.builtin_module_names else _PathFinder.find_spec(package)
            if spec is None or spec.origin is None:  # an editable install has its own finder
                others = [one for one in sys.meta_path if getattr(one, "__module__", "").startswith("__editable__")]
                spec = next(filter(None, (finder.find_spec(package, None) for finder in others)), spec)
            places = [] if spec is None else spec.submodule_search_locations or [spec.origin]
            self._own[package] = not all(self._is_installed(os.path.dirname(place)) for place in places)
        return self._own[package]

    def _is_installed(self, directory: str) -> bool:
        if directory not in self._installed:
            named = not {"site-packages", "dist-packages"}.isdisjoint(directory.split(os.sep))
            script = os.path.dirname(os.path.realpath(getattr(sys.modules["__main__"], "__file__", "")))
            self._installed[directory] = named or (directory != script and bool(distributions(directory)))
        return self._installed[directory]


def _random_state() -> object:
    """Return the state of the generator of `random`, or None until that module is imported."""
    getstate = getattr(sys.modules.get("random"), "getstate", None)
    return getstate and getstate()


def spec_with_callback(name: str, path: Sequence[str] | None, on_loaded: Callable[[], object]) -> Any:
    """Find a module for a finder, and arrange for a call right after its code has run."""
    spec = _PathFinder.find_spec(name, path)
    if spec is not None and spec.loader is not None:

        def exec_module(module: object) -> None:
            del spec.loader.exec_module
            spec.loader.exec_module(module)
            on_loaded()

        spec.loader.exec_module = exec_module
    return spec


class _RandomWatcher:
    """Follows the state of `random`. It is a finder so that it sees the state before the script can seed it."""

    def __init__(self) -> None:
        self._state = _random_state()

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> Any:
        return spec_with_callback(name, path, self.has_changed) if name == "random" else None

    def has_changed(self) -> bool:
        """Return whether the state has changed since the last call."""
        previous, self._state = self._state, _random_state()
        return previous != self._state


class Recorder(ImportWatcher):
    """Appends this process's imports to a journal. Forked children record nothing."""

    def __init__(self, journal: str) -> None:
        super().__init__()
        self._journal = journal
        self._pid = os.getpid()
        self._path: list[str] = []
        self._random = _RandomWatcher()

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
        sys.meta_path[:0] = [self, self._random]
        if os.path.isfile(sys.argv[0]):
            self._write_source(os.path.abspath(sys.argv[0]))

    def on_import(self, name: str, path: Sequence[str] | None, frame: FrameType) -> None:
        """Record an import, unless it is part of a library's import."""
        used_random = self._random.has_changed()  # inside a library's import, the library has used it
        if self._pid != os.getpid() or self._is_in_library_import(frame):
            return
        if used_random:
            self._write("random")
        if not self.is_own(name):
            if self._path != sys.path:
                self._path = list(sys.path)
                self._write("path", *sys.path)
            self._write("import", name)
        elif self.is_own(_module_of(_caller(frame))):  # libraries generate and import temporary files
            spec = _PathFinder.find_spec(name, path)
            if spec is not None and spec.origin:
                self._write_source(spec.origin)

    def _on_variable(self, name: str, *value: str) -> None:
        frame = _caller(sys._getframe())
        current = os.environ._data.get(os.fsencode(name))  # type: ignore[attr-defined]
        unchanged = current == (os.fsencode(value[0]) if value else None)
        if unchanged or name in PER_ATTEMPT_VARIABLES or self._is_in_library_import(frame):
            return
        module = _module_of(frame)
        if self.is_own(module) or module.startswith("dotenv"):
            place = f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
            self._write("stop", f"{place} changes {name}. Set it in the environment of `baftd run` instead")
        else:
            self._write("set", name, *value)

    def _is_in_library_import(self, frame: FrameType | None) -> bool:
        while frame is not None:
            importing = getattr(frame.f_globals.get("__spec__"), "_initializing", False)
            if importing and frame.f_code.co_name == "<module>" and not self.is_own(_module_of(frame)):
                return True
            frame = frame.f_back
        return False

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


def _module_of(frame: FrameType) -> str:
    spec = frame.f_globals.get("__spec__")  # `python -m` gives `__main__` the spec of its module
    return str(getattr(spec, "name", None) or frame.f_globals.get("__name__", "__main__"))


def _caller(frame: FrameType) -> FrameType:
    """Return the frame that has asked for an import or a change of `os.environ`."""
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).partition(".")[0] in _PLUMBING:
        frame = frame.f_back
    return frame
