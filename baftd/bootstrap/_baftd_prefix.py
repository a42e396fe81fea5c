"""Follow a cold start through its prefix, and leave a template from the latest moment at which a copy is exact.

The *prefix* is the part of a script that every attempt runs alike: its imports of libraries, and its own code while
that only computes. It ends just before the own code asks the system for anything, such as a file or the time. Nothing
is reordered, so a fork from within the prefix continues as a cold start would.

An import may open a device or start a thread, after which the process cannot be copied. Templates are therefore also
taken along the way, and each replaces the one before.
"""

from __future__ import annotations

import gc
import os
import sys
import time
from _thread import get_ident

TYPE_CHECKING = False
if TYPE_CHECKING:
    import signal
    from collections.abc import Callable
    from importlib.machinery import ModuleSpec
    from typing import Any
else:
    import _signal as signal

if TYPE_CHECKING or __package__:
    from baftd.bootstrap import _baftd_calls as calls
    from baftd.bootstrap import _baftd_fork as fork
    from baftd.bootstrap import _baftd_obstacles as obstacles
    from baftd.bootstrap import _baftd_rehearsal as rehearsal
    from baftd.bootstrap import _baftd_sources as sources
    from baftd.bootstrap import _baftd_template as template
    from baftd.bootstrap import _baftd_variables as variables
    from baftd.bootstrap import _baftd_warm as warm
else:
    import _baftd_calls as calls
    import _baftd_fork as fork
    import _baftd_obstacles as obstacles
    import _baftd_rehearsal as rehearsal
    import _baftd_sources as sources
    import _baftd_template as template
    import _baftd_variables as variables
    import _baftd_warm as warm

GROWTH = 1.5
"""Within imports, a template is taken once the prefix is so many times as long as at the last one."""
FIRST_FORK = 4
"""The first of these is taken after so many times the least gain for which a template is worth taking."""
LEAST_GROWTH = 0.05
"""Between two lines of the own code, a template is taken once the prefix has grown by this share."""
_PROFILED = "has started a debugger or a profiler"
_NO_COLLECTION = 1 << 24
_importlib: Any = sys.modules["_frozen_importlib"]


def follow(role: str, program: str, mode: str, min_gain: str) -> None:
    """Start following this process. Call it at the interpreter's startup.

    Args:
        role: Identifies the process in its messages to `baftd run`.
        program: Its script or module, or "" if it is a launcher.
        mode: "attempt", or on a spare "hold" to exit at the end of the prefix, or "pass" to go on and start the ranks.
        min_gain: The seconds that a template must save.
    """
    scout = rehearsal.Scout() if mode == "hold" else None
    _Prefix(role, program, mode, float(min_gain), scout).install()


class _Prefix:
    def __init__(self, role: str, program: str, mode: str, min_gain: float, scout: rehearsal.Scout | None) -> None:
        self._role = role
        self._min_gain = min_gain
        self._scout = scout
        self._address = os.environ[warm.SOCKET_VARIABLE]
        self._owner = (os.getpid(), get_ident())
        self._started = time.monotonic()
        self._tried_at = 0.0
        """How long the prefix was after the latest try to copy the process."""
        self._obstacle = ""
        """What has kept the process from being copied since the latest template."""
        self._importing: list[str] = []
        self._is_over = False
        self._sources = sources.Sources(program)
        self._obstacles = obstacles.ObstacleWatch()
        self._forker = fork.Forker()
        self._calls = calls.CallWatch(self)
        self._variables = variables.VariableWatch(mode != "attempt", self.on_end, self._is_importing)
        self._collector = _Collector()
        self._originals = {name: getattr(_importlib, name) for name in ("_find_and_load", "_load_unlocked")}
        self._hooks = self._make_hooks()

    def install(self) -> None:
        vars(_importlib).update(self._hooks)
        self._collector.pause()
        if self._scout is not None:
            self._scout.watch(lambda: self._importing[-1] if self._importing else "__main__")
            self._stop_if_scouted("__main__")
        self._calls.expect_own_code()

    def _uninstall(self) -> None:
        self._is_over = True
        self._calls.close()
        self._variables.close()
        self._obstacles.close()
        self._collector.resume()
        for name, hook in self._hooks.items():
            if getattr(_importlib, name) is hook:
                setattr(_importlib, name, self._originals[name])

    @property
    def _is_followed(self) -> bool:
        return not self._is_over and (os.getpid(), get_ident()) == self._owner

    def _is_importing(self) -> bool:
        return not self._calls.is_active

    # ------------------------------------------------------------ imports

    def _make_hooks(self) -> dict[str, Callable[..., Any]]:
        original_find, original_load = self._originals.values()

        def _find_and_load(name: str, import_: Any) -> Any:
            state = self._calls.pause()
            try:
                return original_find(name, import_)
            finally:
                if self._is_followed and self._calls.is_replaced:
                    self.on_end(_PROFILED)
                if not self._is_over:
                    self._calls.resume(state)

        def _load_unlocked(spec: ModuleSpec) -> Any:
            if not self._is_followed:
                return original_load(spec)
            self._before_load(spec)
            try:
                module = original_load(spec)
            finally:
                self._calls.pause()
                self._importing.pop()
            self._after_load(spec)
            return module

        hooks: dict[str, Any] = {"_find_and_load": _find_and_load, "_load_unlocked": _load_unlocked}
        for hook in hooks.values():  # tracebacks and warnings skip the frames of this file name
            hook.__code__ = hook.__code__.replace(co_filename="<frozen importlib._bootstrap>")
        return hooks

    def _before_load(self, spec: ModuleSpec) -> None:
        self._importing.append(spec.name)
        self._stop_if_scouted(spec.name)
        if self._is_over or not spec.has_location or not spec.origin:
            return
        try:
            self._sources.add(getattr(spec.loader, "archive", spec.origin))
            is_own = self._sources.is_own(spec.name, spec.origin)
        except Exception as error:  # noqa: BLE001  it would surface in the script
            self.on_end(f"cannot be followed ({error!r})")
            return
        if is_own and self._calls.is_replaced:
            self.on_end(_PROFILED)
        elif is_own:
            self._calls.own_modules.add(spec.name)
            self._calls.expect_own_code()

    def _after_load(self, spec: ModuleSpec) -> None:
        if self._is_followed:
            self._obstacles.on_loaded(spec.name)
            self._forker.on_loaded(spec.name)
            is_whole_package = "." not in spec.name
            # Until NumPy has imported ctypes, the threads of its OpenBLAS would be reported as an obstacle.
            if is_whole_package and "numpy" not in self._importing:
                self._fork_after(max(GROWTH * self._tried_at, FIRST_FORK * self._min_gain))

    def _stop_if_scouted(self, module: str) -> None:
        if self._scout is not None and (effect := self._scout.effect_of(module)):
            self.on_end(effect)

    # ------------------------------------------------------------ the own code

    def on_main(self, file: str) -> None:
        self._sources.add(file)

    def on_own_work(self) -> None:
        self._fork_after(self._tried_at + max(self._min_gain, LEAST_GROWTH * self._tried_at))

    def on_end(self, action: str) -> None:
        """End the prefix before an `action`, or because the script is over if that is ""."""
        if not self._is_followed:
            return
        self._is_over = True
        self._calls.close()
        reason = f"{self._describe_place()} {action}" if action else "the script ends"
        if action and self._fork_after(self._tried_at + self._min_gain):
            return
        self._uninstall()
        if self._scout is not None:
            self._scout.finish()
        try:
            channel = warm.connect(self._address)
        except OSError:  # `baftd run` has ended
            pass
        else:
            warm.send(channel, "ended", self._role, self._obstacle or reason)
            channel.close()
        if self._scout is not None:
            os._exit(0)

    def _describe_place(self) -> str:
        if self._importing and self._importing[-1] not in self._calls.own_modules:
            return f"importing {self._importing[-1]}"
        return self._describe_line()

    # ------------------------------------------------------------ templates

    def _fork_after(self, due: float) -> bool:
        """Replace the template, if possible, once the prefix is `due` seconds long. Return True in a later attempt."""
        seconds = time.monotonic() - self._started
        is_scouting = self._scout is not None and self._scout.is_scouting
        if seconds < due or is_scouting or self._calls.is_replaced or not self._calls.is_between_calls():
            return False
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [])
        try:
            self._obstacles.check()
            is_copy = self._forker.fork()
        except obstacles.CannotFork as error:
            is_copy, self._obstacle = False, self._obstacle or f"an import up to {self._describe_line()} {error}"
        except Exception as error:  # noqa: BLE001  it would surface in the script
            is_copy, self._obstacle = False, f"it could not be copied ({error!r})"
        else:
            self._obstacle = ""
        if not is_copy:
            self._tried_at = time.monotonic() - self._started
            return False
        try:
            self._become_template(seconds)
        except BaseException:  # noqa: BLE001  an exception must never let the copy run the script
            sys.excepthook(*sys.exc_info())
            os._exit(1)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return True

    def _describe_line(self) -> str:
        file, line = self._calls.place
        return f"{os.path.basename(file)}:{line}" if file else "the script's first line"

    def _become_template(self, seconds: float) -> None:
        """Sleep, and return in a later attempt."""
        self._uninstall()
        inherited = sorted(self._obstacles.inherited)
        warm.discard_descriptors(inherited)
        channel = warm.connect(self._address)
        warm.send(channel, "template", self._role, seconds)
        if warm.receive(channel)[0] != ["kept"]:  # until then, it would be terminated with the attempt
            os._exit(0)
        self._forker.release()
        self._sources.add_native_libraries()
        changes = template.serve(channel, inherited, self._find_conflict)
        self._variables.apply(changes)
        self._forker.adopt()

    def _find_conflict(self, changes: list[str]) -> str:
        conflict = self._variables.find_conflict(changes)
        return conflict or self._sources.find_change() or self._calls.find_change() or self._obstacles.find_change()


class _Collector:
    """Pauses the garbage collector, which would take a fifth of the imports' time and find next to nothing."""

    def __init__(self) -> None:
        self._thresholds = gc.get_threshold()
        self._frozen = gc.get_freeze_count()

    def pause(self) -> None:
        gc.set_threshold(_NO_COLLECTION)  # unlike `gc.disable`, this leaves the switch to the script

    def resume(self) -> None:
        if gc.get_threshold()[0] != _NO_COLLECTION:
            return
        gc.set_threshold(self._thresholds[0])
        if gc.get_freeze_count() == self._frozen:  # this moves all objects to the oldest generation
            gc.freeze()
            gc.unfreeze()
