"""Load a vendor's C library and call it through ctypes. Failures become `Degraded`."""

from __future__ import annotations

import ctypes
from abc import ABC, abstractmethod
from array import array
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TypeAlias

from baftd.errors import Degraded

try:
    from baft_client._engine import call_each
except ImportError:  # `engine.native` records the reason
    NATIVE = False
else:
    NATIVE = True

__all__ = ["Argument", "Library", "pci_numa_node"]

PCI_DEVICES = Path("/sys/bus/pci/devices")
MAX_DETAIL = 300
"""Characters of the library's message in an exception."""

Argument: TypeAlias = object
"""A ctypes argument: a number, or `ctypes.byref` of an output variable."""


def pci_numa_node(bus_id: str) -> int:
    """Return the NUMA node of the PCI device with an ID such as "0000:3B:00.0", or -1 if it is unknown."""
    domain, _, rest = bus_id.lower().partition(":")
    try:
        return int((PCI_DEVICES / f"{int(domain, 16):04x}:{rest}" / "numa_node").read_text())
    except (OSError, ValueError):
        return -1


class Library(ABC):
    """A C library whose functions return an error code, with 0 for success."""

    device: str
    """Name of the device, capitalized for the start of a message."""
    hint: str
    """What to do if the library or a function is missing."""

    def __init__(
        self,
        names: Sequence[str],
        functions: Mapping[str, Sequence[type]],
        *,
        optional: frozenset[str] = frozenset(),
        text: Sequence[type] = (),
        explain: str,
    ) -> None:
        """Load the first available library in `names`.

        Args:
            names: File names for the dynamic linker, or paths.
            functions: The ctypes argument types of each function.
            optional: Functions that older versions lack. Calling a missing one raises Degraded.
            text: The ctypes argument types of `explain`.
            explain: The name of the function that returns an error message.

        Raises:
            Degraded: No library loads, or a required function is missing.
        """
        self._name, self._library = self._load(names)
        self._functions: dict[str, Callable[..., int]] = {}
        self._addresses: dict[str, int] = {}
        for name, arguments in functions.items():
            if (function := getattr(self._library, self.symbol(name), None)) is not None:
                function.argtypes, function.restype = list(arguments), ctypes.c_int
                self._functions[name] = function
                self._addresses[name] = ctypes.cast(function, ctypes.c_void_p).value or 0
        self._text: Callable[..., bytes | None] | None = getattr(self._library, self.symbol(explain), None)
        missing = [name for name in functions if name not in self._functions and name not in optional]
        if self._text is None or missing:
            missing += [explain] * (self._text is None)
            raise Degraded(
                f"{self._name} has no {', '.join(map(self.symbol, missing))}, so device tensors cannot be copied.",
                hint=self.hint,
            )
        self._text.argtypes, self._text.restype = list(text), ctypes.c_char_p

    def _load(self, names: Sequence[str]) -> tuple[str, ctypes.CDLL]:
        reasons = []
        for name in names:
            try:
                return name.rpartition("/")[2], ctypes.CDLL(name)
            except OSError as error:
                reasons.append(str(error))
        raise Degraded(
            f"{names[0]} cannot be loaded, so device tensors cannot be copied: {reasons[0]}.", hint=self.hint
        )

    def symbol(self, name: str) -> str:
        """Return the name under which the library exports a function."""
        return name

    @abstractmethod
    def error_message(self, name: str, code: int) -> str:
        """Return the message for the call of `name` that just failed on this thread, and clear the error state."""

    def read_error_text(self, *arguments: Argument) -> str:
        """Call the library's error message function, and return its whole text."""
        assert self._text is not None
        return (self._text(*arguments) or b"").decode(errors="replace").strip()

    def has(self, name: str) -> bool:
        """Return True if this version of the library has the function."""
        return name in self._functions

    def function(self, name: str) -> Callable[..., int]:
        """Return a function that returns an error code. Raise Degraded if this version of the library lacks it."""
        function = self._functions.get(name)
        if function is None:
            raise Degraded(f"{self._name} has no {name}.", hint=self.hint)
        return function

    def call_unchecked(self, name: str, *arguments: Argument) -> int:
        """Call a function and return its error code."""
        return (self._functions.get(name) or self.function(name))(*arguments)

    def call(self, name: str, *arguments: Argument) -> None:
        """Call a function. Raise Degraded if it fails."""
        if code := (self._functions.get(name) or self.function(name))(*arguments):
            raise self.make_error(name, code)

    def call_for_handle(self, name: str, *arguments: Argument) -> int:
        """Call a function, and return the handle or address that it stores in its first argument. Raises Degraded."""
        handle = ctypes.c_void_p()
        self.call(name, ctypes.byref(handle), *arguments)
        return handle.value or 0

    def make_error(self, name: str, code: int) -> Degraded:
        """Return the exception for an error code that the function `name` just returned."""
        detail = " ".join(self.error_message(name, code).split())[:MAX_DETAIL]
        cause = f"code {code}{': ' if detail else ''}{detail.rstrip('.')}"
        return Degraded(f"{self.device} failed in {self.symbol(name)}: {cause}.")

    def call_each(self, name: str, table: array[int], width: int, arguments: tuple[int, ...]) -> None:
        """Call a function for each row of `width` columns, with column i for the argument `~i`. Raises Degraded."""
        code = 0
        if NATIVE:
            code = call_each(self._addresses[name], *table.buffer_info(), width, arguments)
        else:
            for row in range(0, len(table), width):
                if code := self._functions[name](*[table[row + ~each] if each < 0 else each for each in arguments]):
                    break
        if code:
            raise self.make_error(name, code)
