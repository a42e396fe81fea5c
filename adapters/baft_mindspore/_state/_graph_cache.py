"""Keep a rank's partitioned training graph in the directory of the `compile_cache` setting.

MindSpore numbers cached graphs in the order of their compilation, which a resumed run may change, and it writes them
in place. Its cache is therefore on for this one graph only, in a private directory that is stored as one archive.

No key can cover everything that a graph has read, so only the run that has written an archive loads it. The key is a
second guard, against changes within a run.
"""

from __future__ import annotations

import ast
import os
import re
import secrets
import shutil
import tempfile
import zipfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import mindspore as ms
from mindspore.communication import get_group_size, get_rank

from baft_mindspore._state._graph_key import graph_key
from baft_mindspore._util.framework import graph_api
from baftd.supervision.environment import GRAPH_CACHE_VARIABLE, RUN_ID_VARIABLE
from baftd.system.deadline import call_with_deadline
from baftd.telemetry import get_logger

FORMAT = 2
"""Part of the key, so an archive of another format is replaced."""
TIMEOUT = 60.0
_ENABLE, _PATH = "MS_COMPILER_CACHE_ENABLE", "MS_COMPILER_CACHE_PATH"
_PYTHON_CALL = re.compile(rb"PyExecute|PyInterpret|PyFunc|pyfunc|HookBackward|CellBackwardHook|bprop_cut")
_private: list[tempfile.TemporaryDirectory[str]] = []
"""MindSpore keeps the first path that it is given, so a process caches one graph and retains that directory."""


def build(model: Any, dataset: Any, **options: Any) -> None:
    """Call `Model.build`, which loads the training graph from the job's cache or adds it."""
    directory, run = os.environ.get(GRAPH_CACHE_VARIABLE, ""), partial(model.build, dataset, **options)

    def compile_network(*batch: Any) -> None:
        del vars(network)["compile"]
        _compile(partial(network.compile, *batch), network, [(one.dtype, one.shape) for one in batch], directory)

    has_cache = directory and os.environ.get(RUN_ID_VARIABLE)
    if not has_cache or _private or not _is_eligible(network := model.train_network):
        run()
    elif options["sink_mode"]:  # the name of the data queue is cached too
        _compile(run, network, (str(dataset.output_types()), dataset.output_shapes(), options), directory)
    else:  # asking the dataset for its shapes would draw one more batch
        vars(network)["compile"] = compile_network
        try:
            run()
        finally:
            vars(network).pop("compile", None)


def _compile(run: Callable[[], None], network: Any, inputs: object, directory: str) -> None:
    strategy, found = ms.get_auto_parallel_context("strategy_ckpt_save_file"), None
    with _reporting_errors():
        archive = Path(directory, f"rank-{get_rank()}-of-{get_group_size()}.zip")
        run_id = os.environ[RUN_ID_VARIABLE]
        key = graph_key(FORMAT, archive.name, network, inputs)
        _private.append(tempfile.TemporaryDirectory(prefix="baftd-graph-"))
        work = Path(_private[0].name)
        found = _unpack(call_with_deadline(directory, partial(_read, archive, run_id, key), TIMEOUT), work, strategy)
    if found is None:
        run()
        return
    known = set().union(*graph_api.cells_compile_cache.values())
    with _enabled(work):
        run()
    if found:
        _restore_marks(network, work)
    else:
        with _reporting_errors():
            files = _collect(network, set().union(*graph_api.cells_compile_cache.values()) - known, work, strategy)
            call_with_deadline(directory, partial(_write, archive, run_id, key, files), TIMEOUT)
    for graphs in work.glob("rank_*/graph_cache"):
        shutil.rmtree(graphs, ignore_errors=True)


def _is_eligible(network: Any) -> bool:
    """Return False if the user manages MindSpore's cache, or if the compiler has inputs that the key omits."""
    return not (
        os.environ.keys() & {_ENABLE, _PATH, "GROUP_INFO_FILE"}
        or ms.get_context("enable_compile_cache") is not None
        or ms.get_context("compile_cache_path")
        or ms.get_context("mode") != ms.GRAPH_MODE
        or ms.get_auto_parallel_context("parallel_mode") != "semi_auto_parallel"
        or ms.get_auto_parallel_context("strategy_ckpt_load_file")
        or any(one.sliced for one in network.get_parameters())  # another graph has decided its layout
    )


@contextmanager
def _reporting_errors() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001 - the job can always compile instead
        get_logger("mindspore").warning("graph_not_cached", why=str(error))


@contextmanager
def _enabled(work: Path) -> Iterator[None]:
    """Turn MindSpore's cache on. It hashes the token in place of the script, and so loads no other graph."""
    os.environ.update({_ENABLE: "1", _PATH: str(work)})
    original = graph_api._get_compile_cache_dep_files
    graph_api._get_compile_cache_dep_files = lambda: [str(work / "token")]
    try:
        yield
    finally:
        graph_api._get_compile_cache_dep_files = original
        del os.environ[_ENABLE], os.environ[_PATH]
        ms.set_auto_parallel_context(group_ckpt_save_file="")


def _unpack(files: dict[str, bytes], work: Path, strategy: str) -> bool:
    """Write the files of an archive, and return whether there are any."""
    for name, data in (files or {"token": secrets.token_hex().encode()}).items():
        path = Path(strategy) if name == "strategy" else work / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with _replacing(path) as temporary:
            temporary.write_bytes(data)
    return bool(files)


def _collect(network: Any, phases: set[str], work: Path, strategy: str) -> dict[str, bytes]:
    """Return the files of a new archive. Raise ValueError if another process could not rely on them."""
    paths = filter(Path.is_file, [work / "token", *work.glob("rank_*/graph_cache/**/*")])
    files = {str(path.relative_to(work)): path.read_bytes() for path in paths}
    graphs = [data for name, data in files.items() if name.endswith(".mindir") and "backend" not in name]
    executor, parameters = graph_api.GraphExecutor_.get_instance(), network.parameters_dict()
    if len(graphs) != 1:
        raise ValueError(f"MindSpore has written {len(graphs)} graphs instead of one")
    if _PYTHON_CALL.search(graphs[0]):
        raise ValueError("the graph calls Python code")
    if outside := {name for phase in phases for name in executor.get_params(phase)} - parameters.keys():
        raise ValueError(f"no cell of the network holds parameter {min(outside)!r}")
    online = ms._c_expression.StrategyLayout.get_instance().local_network_layout()
    if any(any(ranks.values()) for ranks in online.values()):
        raise ValueError("a cached graph would lack the metadata of enable_save_strategy_online()")
    marks = {name: (one.sliced, one.param_info.is_pipeline_shared_param) for name, one in parameters.items()}
    files["marks"] = ascii((network.parameter_layout_dict, marks)).encode()
    return files | ({"strategy": Path(strategy).read_bytes()} if strategy else {})


def _restore_marks(network: Any, work: Path) -> None:
    """Restore what only compiling records. Both baftd's and MindSpore's checkpoints depend on it."""
    network.parameter_layout_dict, marks = ast.literal_eval((work / "marks").read_text())
    for name, one in network.parameters_dict().items():
        one.sliced, one.param_info.is_pipeline_shared_param = marks[name]


def _read(archive: Path, run_id: str, key: str) -> dict[str, bytes]:
    """Return no files if the archive is missing, damaged, or of another run or graph."""
    try:
        with zipfile.ZipFile(archive) as stored:
            stored_run_id, _, stored_key = stored.comment.partition(b" ")
            if stored_run_id != run_id.encode():
                return {}
            if stored_key == key.encode():
                return {name: stored.read(name) for name in stored.namelist()}
        why = "the network, its code or its configuration differs from that of the cached one"
    except FileNotFoundError:
        return {}
    except zipfile.BadZipFile as error:
        why = f"{archive} is damaged: {error}"
    get_logger("mindspore").warning("graph_not_cached", why=why)
    return {}


def _write(archive: Path, run_id: str, key: str, files: dict[str, bytes]) -> None:
    archive.parent.mkdir(exist_ok=True)
    with _replacing(archive) as temporary, zipfile.ZipFile(temporary, "w") as stored:
        stored.comment = f"{run_id} {key}".encode()
        for name, data in files.items():
            stored.writestr(name, data)


@contextmanager
def _replacing(path: Path) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=".") as directory:
        yield Path(directory, path.name)
        Path(directory, path.name).replace(path)
