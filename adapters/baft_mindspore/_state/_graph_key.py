"""Digest what MindSpore compiles into a graph.

MindSpore's own key covers only the script and the files that it imports from its directory. It ignores arguments,
configuration files, shapes and the parallel layout. This one follows the network's objects and the user's code. It
stops at the code of installed packages, whose registries and loggers differ in every process.
"""

from __future__ import annotations

import hashlib
import inspect
import logging
import os
import sys
import time
from collections.abc import Iterator, Mapping
from functools import cache, partial
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import mindspore as ms
import numpy as np
from mindspore._c_expression import AutoParallelContext, MSContext, ms_ctx_param

from baft_client.introspect import closure_variables, select_variables, top_package
from baftd.bootstrap._baftd_sources import distributions
from baftd.bootstrap._baftd_variables import PLACEMENT_VARIABLES

TIMEOUT = 30.0
_LIBRARIES = sys.stdlib_module_names | {"mindspore", "numpy", "mindformers"}
"""Packages that count as installed wherever they are. MindFormers is usually run from a checkout."""
_VOLATILE = frozenset({"_create_time", "_exist_objs", "_abc_impl", "__slotnames__", "_generator_impl"})
"""Attributes that differ between equal networks. A generator's native object only wraps its two parameters."""
_NODE_VARIABLES = PLACEMENT_VARIABLES | {"MS_WORKER_IP"}
_PARAMETER_FIELDS = (
    "name", "requires_grad", "layerwise_parallel", "parallel_optimizer", "parallel_optimizer_comm_recompute",
    "comm_fusion", "requires_aggr", "param_strategy", "tensor_map", "device_matrix", "storage_format",
)  # fmt: skip


def graph_key(*roots: object) -> str:
    """Return a digest of MindSpore's configuration, and of all values and code that can be reached from `roots`."""
    digest, seen = hashlib.sha256(), dict[int, tuple[int, object]]()
    pending, deadline = [_configuration(), *roots], time.monotonic() + TIMEOUT
    while pending:
        if time.monotonic() > deadline:
            raise TimeoutError(f"the network refers to more objects than can be compared in {TIMEOUT:g} s")
        value = pending.pop()
        if isinstance(value, bytes):
            digest.update(b"%d:%b" % (len(value), value))
        elif value is None or isinstance(value, str | int | float):
            digest.update(b"%a," % value)
        elif id(value) in seen:
            digest.update(b"@%d," % seen[id(value)][0])
        else:
            if not isinstance(value, tuple | frozenset):  # whether equal constants are one object is an accident
                seen[id(value)] = len(seen), value
            parts = list(_parts(value))
            pending += [*parts, len(parts), type(value).__name__]
    return digest.hexdigest()


def _configuration() -> object:
    context, parallel = MSContext.get_instance(), AutoParallelContext.get_instance()
    getters = [name for name in dir(parallel) if name.startswith("get_") or name.endswith("_threshold_mb")]
    skipped = ("get_instance", "get_all_reduce_fusion_split", "set_")
    return (
        sys.version, ms.__version__, np.__version__, context.get_ascend_soc_version(), ms.get_seed(), sys.argv[1:],
        sorted(item for item in os.environ.items() if item[0].startswith("MS_") and item[0] not in _NODE_VARIABLES),
        [context.get_param(one) for name, one in ms_ctx_param.__members__.items() if name != "device_id"],
        [getattr(parallel, name)() for name in getters if not name.startswith(skipped)],
        ms.get_auto_parallel_context("all_reduce_fusion_config"), _own_sources(),
    )  # fmt: skip


def _own_sources() -> list[bytes]:
    """Return the script and the modules from its directory, which may also patch MindSpore."""
    script = Path(sys.argv[0]).resolve()
    files = (inspect.getattr_static(module, "__file__", None) for module in list(sys.modules.values()))
    own = {Path(one) for one in files if str(one).startswith(f"{script.parent}/") and "-packages/" not in str(one)}
    return [path.read_bytes() for path in sorted({script, *own}) if path.is_file()]


def _parts(value: Any) -> Iterator[object]:
    """Yield what an object consists of. One that shows only its address makes the key unique, which is safe."""
    if isinstance(value, ms.Parameter):  # its values are an input of the graph
        yield value.shape, str(value.dtype), value._pipeline_stage_list, value._cast_type, value.hooks()
        yield [getattr(value.param_info, name, None) for name in _PARAMETER_FIELDS]
    elif isinstance(value, ms.Tensor):
        yield value.shape, str(value.dtype), value.init if value.has_init else value.get_bytes()
    elif isinstance(value, np.ndarray | np.generic):
        yield value.shape, str(value.dtype), value.tobytes()
    elif isinstance(value, Mapping | list | tuple | set | frozenset):
        items = value.items() if isinstance(value, Mapping) else value
        yield from sorted(items, key=repr) if isinstance(value, set | frozenset) else items
        if hasattr(value, "__dict__") and vars(value):
            yield type(value), vars(value)
    elif isinstance(value, FunctionType):
        yield value.__qualname__, value.__defaults__, value.__kwdefaults__, vars(value)
        yield list(closure_variables(value).values())
        if _is_library(module := value.__globals__.get("__name__", "")):
            yield _source_digest(module)
        else:
            yield from _code_parts(value.__code__, value.__globals__)
    elif isinstance(value, MethodType | staticmethod | classmethod | property | partial):
        yield [getattr(value, name, None) for name in ("__func__", "__self__", "fget", "func", "args", "keywords")]
    elif isinstance(value, type):
        yield value.__module__, value.__qualname__
        if _is_library(value.__module__):
            yield _source_digest(value.__module__), value.__bases__
        else:
            yield value.__bases__, _attributes(value)
    elif isinstance(value, ModuleType) or inspect.isroutine(value):
        yield getattr(value, "__name__", None), getattr(value, "__wrapped__", None), getattr(value, "func", None)
    elif not isinstance(value, logging.Logger):
        slots = [name for base in type(value).__mro__ for name in vars(base).get("__slots__", ())]
        yield type(value), [getattr(value, name, None) for name in slots]
        yield _attributes(value) if hasattr(value, "__dict__") else slots or repr(value)


def _code_parts(code: CodeType, namespace: Mapping[str, object]) -> Iterator[object]:
    """Yield code, and the globals, the attributes of modules and the environment variables that it names."""
    yield code.co_code, code.co_names, code.co_varnames
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _code_parts(constant, namespace)
        else:
            yield constant, isinstance(constant, str) and constant.isidentifier() and os.environ.get(constant)
    namespaces = [namespace]
    for names in namespaces:
        for value in select_variables(names, code.co_names).values():
            yield value
            is_own = isinstance(value, ModuleType) and not _is_library(value.__name__)
            if is_own and all(vars(value) is not known for known in namespaces):
                namespaces.append(vars(value))


def _attributes(value: object) -> list[tuple[str, object]]:
    return [item for item in sorted(vars(value).items()) if item[0] not in _VOLATILE]


def _file_of(module: str) -> Path | None:
    file = inspect.getattr_static(sys.modules.get(module), "__file__", None)
    return Path(file) if isinstance(file, str) else None


@cache
def _is_library(module: str) -> bool:
    """Return whether a module belongs to an installed package. An editable installation does not count."""
    if module == "__main__":
        return False
    if top_package(module) in _LIBRARIES:
        return True
    if (file := _file_of(module)) is None:
        return False
    depth = module.count(".") + (file.stem == "__init__")
    return depth < len(file.parents) and bool(distributions(str(file.parents[depth])))


@cache
def _source_digest(module: str) -> str:
    """Return what stands for the code of a library's module."""
    file = _file_of(module)
    if file is None or file.suffix != ".py" or not file.is_file():
        return ""
    return hashlib.sha256(file.read_bytes()).hexdigest()
