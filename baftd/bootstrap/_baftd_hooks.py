"""Wrap the training entry points of frameworks as they are imported, and record the outcome for `baftd run`.

Every Python process of the command imports this module, possibly in an old interpreter or in an environment without
baftd. It therefore uses only the standard library and Python 3.7 syntax, and imports an adapter only when training
starts.
"""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False  # importing typing would slow down every process
if TYPE_CHECKING:
    from collections.abc import Callable, Collection
    from typing import Any

# Not BAFTD_*: trainers reject such a variable unless it names a setting.
JOB_VARIABLE = "BAFT_AUTO_ATTACH_JOB"
DIRECTORY_VARIABLE = "BAFT_AUTO_ATTACH_DIR"
RUN_VARIABLE = "BAFT_AUTO_ATTACH_RUN"
"""Identifies one `baftd run`, including its restarts."""
ATTEMPT_VARIABLE = "BAFT_AUTO_ATTACH_ATTEMPT"
"""Identifies one start of the command."""
ATTEMPT_DIRECTORY_VARIABLE = "BAFT_RUN_DIR"
"""Where the processes of one attempt report to `baftd run`, with or without auto-attach."""

NOT_ATTACHED = "not_attached"
"""The entry of the setting `accept` with which a training that cannot be attached runs without checkpoints."""
JOB_OBSTACLE, NODE_OBSTACLE = "job.refusal", "node.refusal"
"""The kinds of refusal for a new job that cannot be saved: on any node, or on this one."""
USAGE_ERROR, SET_UP_ERROR = "usage.refusal", "set-up.refusal"
"""The kinds for a job that may be under way: an invalid call, and an integration that fails on this node."""

STARTED, IMPORTED, ATTACHED, REFUSED, NOTE = "started", "imported", "attached", "refused", "note"
"""Kinds of record."""
ABANDONED = "abandoned"
"""The kind of record for a job that may have attached, but whose training then ran without it."""
UNSAVED = "unsaved"
"""The kind of record for a job that has finished without any checkpoint."""
STOPPED = "stopped"
"""The kind of record for a job that was stopped because it would not resume exactly."""

ENTRY_POINTS = {
    "transformers.trainer": ("Trainer", ("train",), "baft_torch.integrations.transformers._auto"),
    "lightning.pytorch.trainer.trainer": ("Trainer", ("fit",), "baft_torch.integrations.lightning._auto"),
    "pytorch_lightning.trainer.trainer": ("Trainer", ("fit",), "baft_torch.integrations.lightning._auto"),
    "mindspore.train.model": ("Model", ("train", "fit", "build"), "baft_mindspore._auto"),
}
"""By module: a class, its methods to wrap, and the adapter module that has a wrapper of the same name for each."""
MEGATRON_ENTRY_POINT = "megatron pretrain()"


def record(kind: str, text: str = "") -> None:
    """Leave a record for `baftd run`. Equal records from any number of processes share one file."""
    data, name = text.encode("utf-8", "replace"), kind
    if data:
        import zlib

        name = f"{kind}.{zlib.crc32(data):08x}"
    try:
        with open(os.path.join(os.environ[DIRECTORY_VARIABLE], name), "xb") as file:
            file.write(data)
    except FileExistsError:
        pass
    except (KeyError, OSError) as error:  # the script has cleared its environment, or runs on another host
        if kind not in (STARTED, IMPORTED):
            print(f"baftd: the report of --auto-attach will be incomplete: {error}", file=sys.stderr, flush=True)


def record_refusal(kind: str, reason: str) -> None:
    """Tell `baftd run`, if it has started this process, that a restart would only repeat the coming failure."""
    directory = os.environ.get(ATTEMPT_DIRECTORY_VARIABLE)
    if not directory:
        return
    try:
        with open(os.path.join(directory, kind), "xb") as file:
            file.write(reason.encode("utf-8", "replace"))
    except FileExistsError:  # another rank has been first
        pass
    except OSError as error:
        print(f"baftd: `baftd run` may restart the command in vain: {error}", file=sys.stderr, flush=True)


def awaited_job() -> str:
    """Return the job that an operator has restarted or rolled back, until a process of this attempt attaches to it."""
    marker = os.path.join(os.environ.get(DIRECTORY_VARIABLE, ""), _found_kind())
    return "" if os.path.exists(marker) else os.environ.get("BAFT_RESUME_JOB", "")


def _found_kind() -> str:
    return f"found-{os.environ.get(ATTEMPT_VARIABLE)}"


def report_unprotected(entry_point: str, reason: str) -> None:
    """Tell the user, now and in the final report, that a training has no checkpoints."""
    message = f"{entry_point} is NOT checkpointed: {reason}"
    print(f"baftd: warning: {message}", file=sys.stderr, flush=True)
    record(REFUSED, message)


def fall_back(entry_point: str, error: Exception, reason: str = "") -> None:
    """Report that `error` leaves a training without checkpoints. Raise it, unless the user has accepted that."""
    reason, job = reason or _format_error(error), awaited_job()
    if job:
        reason += f" The script stops, because job {job} must resume. Fix this, or launch the command again."
    elif _is_accepted():
        report_unprotected(entry_point, reason)
        return
    else:
        if kind := _refusal_kind(error):
            record_refusal(kind, f"{entry_point} cannot be checkpointed: {reason}")
        reason += f" The script stops. To train without checkpoints, pass --accept {NOT_ATTACHED} to `baftd run`."
    report_unprotected(entry_point, reason)
    raise error


def _refusal_kind(error: Exception) -> str:
    """Return the kind of refusal for a failed set-up, or "" if its cause may pass, as that of a collective may."""
    names = {kind.__name__ for kind in type(error).__mro__}
    if names & {"UsageError", "NothingAttached"}:
        return "" if "RankError" in names else JOB_OBSTACLE
    return "" if names & {"BaftError", "OSError", "RuntimeError", "MemoryError"} else SET_UP_ERROR


def _format_error(error: Exception) -> str:
    if type(error).__module__ == "baftd.errors":
        return str(error)
    from traceback import extract_tb

    place = "".join(f" at {frame.filename}:{frame.lineno}" for frame in extract_tb(error.__traceback__)[-1:])
    return (
        f"baftd's set-up failed{place} ({type(error).__name__}: {error}). Check that baftd supports this version of "
        "the framework."
    )


def _is_accepted() -> bool:
    """Return whether a training may run without checkpoints. `strict` overrides `accept`."""
    accept, is_strict = _read_policy()
    return NOT_ATTACHED in accept and not is_strict


def _read_policy() -> tuple[tuple[str, ...], bool]:
    """Return the settings `accept` and `strict`."""
    from importlib import import_module

    try:
        settings = import_module("baftd.settings").load_settings()
    except Exception:  # noqa: BLE001  baftd is missing or misconfigured here, which may be the error being reported
        is_strict = os.environ.get("BAFTD_STRICT", "").lower() in ("1", "true", "yes", "on")
        return tuple(os.environ.get("BAFTD_ACCEPT", "").replace(",", " ").split()), is_strict
    return settings.accept, settings.strict


class NothingAttached(Exception):
    """A script under `--auto-attach` trains in a loop of its own."""


class _OwnLoopWatch:
    """Stops a process whose optimizer keeps running although the command has not reached any entry point or job."""

    LIMIT, LIMIT_BESIDE_TRAINER = 3, 32
    """Updates until the stop. A script that has imported a trainer may first fit something small by itself."""

    def __init__(self) -> None:
        self._updates = 0
        self._is_over = False
        self._removers: list[Callable[[], object]] = []

    def watch_torch(self, module: Any) -> None:
        """Count the steps of all PyTorch optimizers."""
        if not self._is_over and hasattr(module, "register_optimizer_step_post_hook"):  # since PyTorch 2.0
            self._removers.append(module.register_optimizer_step_post_hook(self._on_update).remove)

    def watch_mindspore(self, module: Any) -> None:
        """Count the calls of MindSpore's optimizers outside a compiled graph."""
        owner = module.Optimizer
        if self._is_over or "__call__" in vars(owner):
            return

        inherited = owner.__call__

        def call(optimizer: Any, *args: Any, **kwargs: Any) -> Any:
            self._on_update()
            return inherited(optimizer, *args, **kwargs)

        owner.__call__ = call
        self._removers.append(lambda: delattr(owner, "__call__"))

    def end(self) -> None:
        """Remove the hooks, because the process has reached an entry point or attaches a job."""
        self._is_over = True
        while self._removers:
            self._removers.pop()()

    def _on_update(self, *_: Any) -> None:
        if self._is_over:
            return
        self._updates += 1
        has_trainer = any(name in sys.modules for name in ENTRY_POINTS)
        if self._updates < (self.LIMIT_BESIDE_TRAINER if has_trainer else self.LIMIT):
            return
        self._is_over = True  # PyTorch is iterating over its hooks, so this one has to stay
        if not _has_any_job():
            reason = "--auto-attach supports only a framework's trainer. Call baftd's attach() in this loop."
            fall_back("the script's own training loop", NothingAttached(reason), reason)


def _has_any_job() -> bool:
    """Return whether a process of the command has attached a job, or whether that is unknown."""
    try:
        return any(name.startswith(ATTACHED) for name in os.listdir(os.environ[DIRECTORY_VARIABLE]))
    except (KeyError, OSError):  # the script has cleared its environment, or runs on another host
        return True


_own_loop = _OwnLoopWatch()


def install() -> None:
    """Start watching imports, if this process runs under `baftd run --auto-attach`."""
    enabled = all(os.environ.get(name) for name in (JOB_VARIABLE, DIRECTORY_VARIABLE, RUN_VARIABLE, ATTEMPT_VARIABLE))
    if not enabled or any(isinstance(each, _Finder) and each.names is _HOOKS for each in sys.meta_path):
        return
    record(STARTED)
    watch_imports(_HOOKS, _run_hook)


def watch_imports(names: Collection[str], hook: Callable[[str, Any], object]) -> None:
    """Call `hook(name, module)` as soon as each of the named modules has been imported."""
    sys.meta_path.insert(0, _Finder(names, hook))
    for name in sys.modules.keys() & names:  # imported by a .pth file
        hook(name, sys.modules[name])


def _run_hook(name: str, module: Any) -> None:
    try:
        _HOOKS[name](module)
    except Exception as error:  # noqa: BLE001  the script may never train with this module
        entry_point = f"training with {name.partition('.')[0]}"
        _, is_strict = _read_policy()
        if awaited_job() or is_strict:
            fall_back(entry_point, error)
        report_unprotected(entry_point, _format_error(error))


class _Finder:
    """Finds watched modules through the other finders, and runs their hook after they are executed."""

    def __init__(self, names: Collection[str], hook: Callable[[str, Any], object]) -> None:
        self.names = names
        self._hook = hook
        self._searching: set[str] = set()

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name not in self.names or name in self._searching:
            return None
        from importlib.util import find_spec

        self._searching.add(name)
        try:
            spec = None if name in sys.modules else find_spec(name)
        finally:
            self._searching.discard(name)
        if spec is not None and spec.loader is not None:
            loader: Any = _Loader(spec.loader, self._hook)
            spec.loader = loader
        return spec


class _Loader:
    def __init__(self, loader: Any, hook: Callable[[str, Any], object]) -> None:
        self._hook = hook
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._hook(module.__name__, module)


def _wrap_entry_points(module: Any) -> None:
    class_name, methods, adapter = ENTRY_POINTS[module.__name__]
    package = module.__name__.partition(".")[0]
    record(IMPORTED, f"{package} {class_name}.{methods[0]}()")
    owner = getattr(module, class_name, None)
    for name in methods:
        entry_point = f"{package} {class_name}.{name}()"
        if hasattr(owner, name):
            setattr(owner, name, _route_to_adapter(getattr(owner, name), adapter, name, entry_point))
        elif name == methods[0]:
            report_unprotected(entry_point, f"this version of {package} does not define it in {module.__name__}.")


def _route_to_adapter(original: Callable[..., Any], adapter: str, name: str, entry_point: str) -> Callable[..., Any]:
    """Return a method that runs `original` through the adapter, or directly if the adapter fails before calling it.

    An adapter therefore refuses a training by raising. Set-up that has to wait until the framework has started uses
    `Training.set_up()` instead.
    """
    from functools import wraps
    from importlib import import_module

    @wraps(original)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        _own_loop.end()
        call, attributes = original.__get__(self), dict(vars(self))
        hook, started = None, False

        @wraps(call)
        def start(*args: Any, **kwargs: Any) -> Any:
            nonlocal started
            started = True
            attributes.clear()  # they must not keep a replaced model alive
            return call(*args, **kwargs)

        try:
            hook = getattr(import_module(adapter), name)
            return hook(self, start, *args, **kwargs)
        except Exception as error:  # an unsupported framework version can fail in any way
            if started:
                raise
            for added in vars(self).keys() - attributes.keys():  # adapters install their hooks as instance attributes
                del vars(self)[added]
            vars(self).update(attributes)
            if name != "build":  # the train() that follows reports it
                fall_back(entry_point, error, "" if hook else _format_import_error(error))
        return start(*args, **kwargs)

    return wrapper


def _wrap_megatron_set_up(module: Any) -> None:
    """Attach in the set-up, which the `pretrain()` functions of Megatron-LM and MindSpeed-LLM share."""
    from functools import wraps
    from importlib import import_module

    record(IMPORTED, MEGATRON_ENTRY_POINT)
    original = module.setup_model_and_optimizer

    @wraps(original)
    def set_up(*args: Any, **kwargs: Any) -> Any:
        _own_loop.end()
        try:
            run = import_module("baft_torch.integrations.megatron._auto").AutoRun()
        except Exception as error:  # noqa: BLE001  an unsupported version can fail in any way
            fall_back(MEGATRON_ENTRY_POINT, error, _format_import_error(error))
        else:
            return run.set_up(original, *args, **kwargs)
        return original(*args, **kwargs)

    module.setup_model_and_optimizer = set_up


def _format_import_error(error: Exception) -> str:
    if type(error).__module__ == "baftd.errors":
        return str(error)
    return (
        f"{sys.executable} cannot load baftd's integration ({type(error).__name__}: {error}). Install the same baftd "
        "as that of `baftd run`, and a supported framework version, in that environment."
    )


def _record_sessions(module: Any) -> None:
    """Record every job that attaches, including those that the script attaches itself."""
    from functools import wraps

    original = module.Session.attach.__func__

    @wraps(original)
    def attach(*args: Any, **kwargs: Any) -> Any:
        _own_loop.end()
        session = original(*args, **kwargs)
        record(ATTACHED, session.job)
        if session.job == awaited_job():
            record(_found_kind())
        return session

    module.Session.attach = classmethod(attach)


def _load_mindspore_adapter(module: Any) -> None:
    """Import the adapter before any graph is compiled, which its `launch_callback` setting requires."""
    from importlib.util import find_spec

    record(IMPORTED, module.__name__)
    if sys.version_info >= (3, 10) and find_spec("baft_mindspore"):
        try:
            __import__("baft_mindspore")
        except Exception:  # noqa: BLE001  Model.train() imports it again, and reports the error
            return


_HOOKS: dict[str, Callable[[Any], None]] = {
    **dict.fromkeys(ENTRY_POINTS, _wrap_entry_points),
    "baft_client.session": _record_sessions,
    "megatron.training.training": _wrap_megatron_set_up,
    "mindspore": _load_mindspore_adapter,
    "mindspore.experimental.optim.optimizer": _own_loop.watch_mindspore,
    "mindspore.nn.optim.optimizer": _own_loop.watch_mindspore,
    "torch.optim.optimizer": _own_loop.watch_torch,
    "torch": lambda module: record(IMPORTED, module.__name__),
}
