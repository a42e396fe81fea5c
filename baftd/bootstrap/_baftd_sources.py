"""Tell the script's own code from libraries, and find out whether either has changed since it was imported."""

from __future__ import annotations

import os
import sys
from _frozen_importlib_external import FileFinder

TYPE_CHECKING = False
if TYPE_CHECKING or __package__:
    from baftd.bootstrap import _baftd_proc as proc
else:
    import _baftd_proc as proc

_BAFTD_PACKAGES = ("baftd", "baft_client", "baft_torch", "baft_mindspore", "baft_jax")  # even in a source checkout
_STANDARD_DIRECTORY = os.path.dirname(os.__file__) + "/"
_INSTALL_DIRECTORIES = ("/site-packages/", "/dist-packages/")
_METADATA_SUFFIXES = (".dist-info", ".egg-info", ".egg-link", ".pth")
_MODULE_SUFFIXES = (".py", ".pyc", ".so")


def stamp(path: str) -> str:
    """Return a value that changes when a file is modified, replaced or removed."""
    try:
        found = os.stat(path)
    except OSError:
        return ""
    return f"{found.st_ino}:{found.st_size}:{found.st_mtime_ns}:{found.st_ctime_ns}"


def distributions(directory: str) -> list[str]:
    """Return the metadata entries of the packages that are installed in a directory."""
    # The entry in a source checkout has no version.
    names = _list(directory)
    return sorted(name for name in names if name.endswith((".dist-info", ".egg-info")) and name.count("-") > 1)


class Sources:
    """The code that a process has loaded. `program` is its script or module, or "" for a launcher."""

    def __init__(self, program: str) -> None:
        self._program = program
        self._own_packages: dict[str, set[str]] = {}
        self._stamps: dict[str, str] = {}
        for module in list(sys.modules.values()):
            if isinstance(file := getattr(module, "__file__", None), str):
                self.add(file)

    def add(self, file: str) -> None:
        """Record the present state of a file, unless an earlier one is known."""
        path = os.path.abspath(file)
        if path not in self._stamps:
            self._stamps[path] = stamp(path)

    def add_native_libraries(self) -> None:
        """Record the shared libraries that the imports have loaded."""
        for permissions, file in proc.mappings():
            if "x" in permissions and file.startswith("/"):
                self.add(file)

    def is_own(self, module: str, file: str) -> bool:
        """Return whether a Python module belongs to the user's project, which may read its inputs as it is imported."""
        package = module.partition(".")[0]
        if package in _BAFTD_PACKAGES or file.endswith(".so"):
            return False
        for marker in _INSTALL_DIRECTORIES:
            if marker in file:
                directory = file.rpartition(marker)[0] + marker
                if directory not in self._own_packages:
                    self._own_packages[directory] = self._find_own_packages(directory)
                return package in self._own_packages[directory]
        return not file.startswith(_STANDARD_DIRECTORY)

    def _find_own_packages(self, directory: str) -> set[str]:
        """Return the packages that were installed from a directory or a repository, or that have the program."""
        found = {self._program.partition(".")[0]}
        script = os.path.relpath(os.path.realpath(self._program), os.path.realpath(directory))
        may_be_installed = os.path.basename(os.path.dirname(script)) == "bin"
        for entry in distributions(directory):
            metadata = directory + entry
            origin = _read(metadata, "direct_url.json")
            is_local = '"dir_info"' in origin or '"vcs_info"' in origin
            is_local = is_local and "conda" not in _read(metadata, "INSTALLER")  # its builds leave that mark
            has_script = may_be_installed and f"\n{os.path.basename(script)} " in _read(metadata, "entry_points.txt")
            if is_local or has_script:
                record = _read(metadata, "RECORD")
                if has_script or ".so," not in record:  # frameworks with native code are often built locally
                    found |= {line.partition("/")[0].partition(".")[0] for line in record.splitlines()}
        return found

    def find_change(self) -> str:
        """Return why the same imports could now load other code, or ""."""
        for path, known in self._stamps.items():
            if stamp(path) != known:
                return f"{path} has changed"
        for directory, finder in sys.path_importer_cache.copy().items():
            if finder is None and os.path.isdir(directory):
                return f"{directory} has appeared"
            if isinstance(finder, FileFinder) and (name := _find_changed_entry(finder)):
                return f"{os.path.join(finder.path, name)} was added or removed"
        return ""


def _find_changed_entry(finder: FileFinder) -> str:
    """Return a module or a distribution that has been added to a directory, or a distribution that was removed.

    It could replace a module that was imported, or one that was found to be missing.
    """
    listed: set[str] = finder._path_cache  # type: ignore[attr-defined]
    try:
        is_unchanged = os.stat(finder.path).st_mtime == finder._path_mtime  # type: ignore[attr-defined]
    except OSError:
        is_unchanged = False
    if is_unchanged:
        return ""
    names = set(_list(finder.path))
    for name in sorted(names ^ listed):
        if name.endswith(_METADATA_SUFFIXES):
            return name
        is_importable = name in names and name.partition(".")[0].isidentifier()
        if is_importable and (name.endswith(_MODULE_SUFFIXES) or os.path.exists(f"{finder.path}/{name}/__init__.py")):
            return name
    return ""


def _list(directory: str) -> list[str]:
    try:
        return os.listdir(directory or ".")
    except OSError:  # the import system skips such a directory too
        return []


def _read(directory: str, name: str) -> str:
    try:
        with open(os.path.join(directory, name), "rb") as file:
            return os.fsdecode(file.read())
    except OSError:  # each of these files is optional
        return ""
