"""Read the process-wide state that a script can configure and an import can see, without importing anything.

A preloaded import runs before the script instead of in the middle of it. That is equivalent only if the import does not
use what the script has configured up to there. The keys of the dictionaries are the names that messages use.
"""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from typing import Any

LOGGER, WARNINGS = "the logger ", "the warning filters"
_PROBE = "_baftd_probe"


def namespace(module: object) -> dict[str, Any]:
    """Return the attributes of an entry of `sys.modules`. Lazy modules would load on an ordinary access."""
    try:
        found: dict[str, Any] = object.__getattribute__(module, "__dict__")
    except AttributeError:
        return {}
    return found


def _attribute(module: str, name: str) -> Any:
    found = namespace(sys.modules.get(module))
    return None if getattr(found.get("__spec__"), "_initializing", False) else found.get(name)


def changes(before: Mapping[str, object], after: Mapping[str, object]) -> list[str]:
    """Return the keys whose values differ."""
    return [key for key in {**before, **after} if before.get(key) != after.get(key)]


def _logger_state(logger: object) -> tuple[int, ...]:
    """Return a logger's level, followed by its other settings. All are false unless it has been configured."""
    found = vars(logger)
    attached = map(id, [*found.get("handlers", ()), *found.get("filters", ())])
    return found.get("level", 0), not found.get("propagate", True), found.get("disabled", False), *attached


def _probe_logger() -> object:
    """Return an unused logger, which is replaced whenever something has configured it.

    Only a change to all existing loggers reaches it, as in `dictConfig`. That would also reach the preloaded ones.
    """
    if not (root := _attribute("logging", "root")):
        return None
    loggers = root.manager.loggerDict
    if _PROBE not in loggers or any(_logger_state(loggers[_PROBE])):
        loggers[_PROBE] = _attribute("logging", "Logger")(_PROBE)
        loggers[_PROBE].parent = root
    return loggers[_PROBE]


def ambient_state() -> dict[str, object]:
    """Return the state that any import may read without leaving a trace."""
    state: dict[str, object] = {
        "the working directory": os.readlink("/proc/self/cwd"),
        "the CPU affinity": os.sched_getaffinity(os.getpid()),
        "the dlopen flags": sys.getdlopenflags(),
        "sys.stdout": id(sys.stdout),
        "sys.stderr": id(sys.stderr),
        "the logger class": _attribute("logging", "_loggerClass"),
        "all existing loggers": _probe_logger(),
        "which warnings are errors": [one for one in _attribute("warnings", "filters") or () if one[0] == "error"],
    }
    if get_dtype := _attribute("torch", "get_default_dtype"):
        context = getattr(_attribute("torch", "_GLOBAL_DEVICE_CONTEXT"), "device_context", None)
        state["PyTorch's default dtype or device"] = (get_dtype(), getattr(context, "device", None))
    for option in ("jax_enable_x64", "jax_default_prng_impl"):
        state[option] = getattr(_attribute("jax", "config"), option, None)
    for name, module in sys.modules.copy().items():
        # Cython and SWIG register their runtimes in the way in which a script registers a stub.
        is_public = "." not in name and not name.startswith("_") and "_runtime" not in name
        if module is None or (is_public and namespace(module).get("__spec__") is None):
            state[f"sys.modules[{name!r}]"] = id(module)
    return state


def tracked_state() -> dict[str, object]:
    """Return the state whose use by an import `used_by` can detect."""
    signal, get_random = sys.modules["_signal"], _attribute("random", "getstate")
    context = _attribute("multiprocessing.context", "_default_context")
    with open("/proc/self/limits", "rb") as limits:
        state: dict[str, object] = {
            "the resource limits": limits.read(),
            "the recursion limit": sys.getrecursionlimit(),
            "sys.excepthook": id(sys.excepthook),
            "the generator of `random`": get_random and hash(get_random()),
            "the start method of `multiprocessing`": context and context.get_start_method(allow_none=True),
            WARNINGS: list(_attribute("warnings", "filters") or ()),
            **{f"the handler of signal {number}": id(signal.getsignal(number)) for number in range(1, 32)},
        }
    if root := _attribute("logging", "root"):
        for name, logger in {**root.manager.loggerDict, "root": root}.items():
            if any(found := _logger_state(logger)):
                state[LOGGER + name] = found
    return state


def used_by(load: Callable[[], object], configured: Mapping[str, int]) -> list[str]:
    """Call `load` in a parked process, and return which keys of `configured` it has used.

    `configured` has the keys of `tracked_state` that the script has changed, each with its level if it is a logger.
    """
    used: list[str] = []

    def watch(logger: Any, name: str) -> Any:
        if name == "handlers":  # to emit a record, or to decide whether the library needs a handler of its own
            used.append(LOGGER + logger.name)
        return object.__getattribute__(logger, name)

    watched = []
    for key, level in configured.items():
        if key.startswith(LOGGER):
            logger = __import__("logging").getLogger(key.removeprefix(LOGGER))
            watched.append((logger, type(logger), logger.level))
            logger.setLevel(level)
            logger.__class__ = type(type(logger).__name__, (type(logger),), {"__getattribute__": watch})
    # Most libraries add filters for their own warnings, so the script's filters count as used if something is printed.
    before = {**tracked_state(), WARNINGS: os.fstat(2).st_size}
    load()
    used += changes(before, {**tracked_state(), WARNINGS: os.fstat(2).st_size})
    for logger, original, level in watched:
        logger.__class__ = original
        logger.setLevel(level)
    # A logger counts with its descendants, which `dictConfig` and `fileConfig` reset.
    return [key for key in configured if any(f"{one}.".startswith(f"{key}.") for one in used)]


class Attributes:
    """The identities of the attributes of some modules, which show later what has been patched."""

    def __init__(self) -> None:
        self._identities: dict[str, list[int]] = {}

    def add(self, module: str) -> None:
        """Watch a module, if it is likely to be a part of its library's interface."""
        if module.count(".") <= 2 and "._" not in f".{module}":
            self._identities[module] = list(map(id, namespace(sys.modules.get(module)).copy().values()))

    def changed(self) -> Iterator[tuple[str, str, object, bool]]:
        """Yield each public attribute assigned since the last call: module, name, value, and whether it had none."""
        for module, before in self._identities.copy().items():
            found = namespace(sys.modules.get(module)).copy()
            if (after := list(map(id, found.values()))) != before:
                self._identities[module], known = after, set(before)
                for index, (name, value) in enumerate(found.items()):
                    if id(value) not in known and not name.startswith("_"):
                        yield module, name, value, index >= len(before) or before[index] == id(None)
