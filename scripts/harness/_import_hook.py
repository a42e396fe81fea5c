"""Install a harness right after its framework is imported. The harnesses' `sitecustomize` modules use this."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any


def after_import(name: str, install: Callable[[], object]) -> None:
    """Call `install` once the module `name` has run. Its errors fail the import."""
    sys.meta_path.insert(0, _Finder(name, install))


class _Finder:
    """Wraps the loader that the other finders, such as baftd's, provide for one module."""

    def __init__(self, name: str, install: Callable[[], object]) -> None:
        self._name, self._install = name, install
        self._searching = False

    def find_spec(self, name: str, path: object = None, target: object = None) -> Any:
        """Return the module's spec with a loader that also installs the harness, and None for other modules."""
        if name != self._name or self._searching:
            return None
        self._searching = True
        try:
            spec: Any = importlib.util.find_spec(name)
        finally:
            self._searching = False
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            execute(module)
            self._install()

        spec.loader.exec_module = exec_module
        return spec
