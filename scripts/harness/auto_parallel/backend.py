"""Patch MindSpore so that a script for Ascend runs on the CPU backend.

The device target is "Ascend" only while the front end compiles an auto-parallel graph. csrc/handover.cc switches it
back just before the backend builds that graph.
"""

from __future__ import annotations

import ctypes
import importlib
import os
from pathlib import Path
from typing import Any

import mindspore as ms
from mindspore import communication, context, device_manager
from mindspore._c_expression import GraphExecutor_, MSContext, ms_ctx_param
from mindspore.communication import GlobalComm, _comm_helper, management
from mindspore.parallel.cluster.process_entity._api import _ProcessManager
from mindspore.train import amp, model

from scripts.harness.auto_parallel.build import find_mindspore
from scripts.harness.auto_parallel.collectives import Collectives
from scripts.harness.auto_parallel.groups import WORLD_GROUP, Groups
from scripts.harness.auto_parallel.settings import Settings
from scripts.harness.auto_parallel.transport import Transport

__all__ = ["install", "report_ascend", "set_target"]

PLUGINS = ("scripts.harness.auto_parallel.float_status", "scripts.harness.auto_parallel.sinking")
"""The plugins that every process gets."""

_collectives = Collectives()
_init_cluster = management.init


def install() -> None:
    """Patch MindSpore. This starts neither a thread nor the runtime, so the process may still fork its ranks."""
    for module in (context, device_manager):  # MindSpore's own way to keep a scheduler off the devices
        module._need_reset_device_target_for_ps = lambda target: True
    communication.init = management.init = _init
    report_ascend(model, amp)
    _start_one_scheduler()
    _collectives.register()
    for name in (*PLUGINS, *Settings.read().plugins):
        importlib.import_module(name).install()


def report_ascend(*modules: Any) -> None:
    """Make `context.get_context("device_target")` return "Ascend" in these modules."""
    for module in modules:
        module.context = _AscendContext()


class _AscendContext:
    def get_context(self, name: str) -> Any:
        return "Ascend" if name == "device_target" else context.get_context(name)

    def __getattr__(self, name: str) -> Any:
        return getattr(context, name)


def _start_one_scheduler() -> None:
    """Let only the first node's msrun start a scheduler. On one machine, every node has the master's address."""
    run = _ProcessManager.run

    def run_node(manager: Any) -> None:
        manager.is_master = manager.is_master and manager.node_rank <= 0
        run(manager)

    _ProcessManager.run = run_node


def _init(backend_name: str | None = None) -> None:
    """Connect the ranks, in place of `mindspore.communication.init`."""
    if GlobalComm.INITED:
        return
    settings = Settings.read()
    ms.set_context(jit_config={"jit_level": "O0"})
    ms.device_context.cpu.op_tuning.threads_num(1)
    if settings.threads is not None:
        ms.runtime.dispatch_threads_num(settings.threads)
    if "MS_ROLE" in os.environ:
        _init_cluster()  # msrun's scheduler does not return from this
        rank, world = management.get_rank(), management.get_group_size()
    else:
        rank = int(os.environ.get("RANK_ID") or os.environ.get("RANK", "0"))
        world = int(os.environ.get("RANK_SIZE") or os.environ.get("WORLD_SIZE", "1"))
    os.environ["RANK_ID"] = str(rank)
    if "MS_COMPILER_CACHE_ENABLE" in os.environ:  # without HCCL, all ranks would share the directory of rank 0
        os.environ["MS_COMPILER_CACHE_PATH"] = os.path.join(os.getenv("MS_COMPILER_CACHE_PATH", ""), f"rank_{rank}")
    _collectives.transport = Transport(Path(settings.directory), rank, world, settings.timeout)
    _collectives.groups = _comm_helper.CollectiveManager = Groups(rank, world)
    GlobalComm.INITED, GlobalComm.BACKEND, GlobalComm.WORLD_COMM_GROUP = True, "mccl", WORLD_GROUP
    _partition_for_ascend()


def set_target(name: str) -> None:
    """Set the device target that MindSpore's C++ code sees."""
    MSContext.get_instance().set_param(ms_ctx_param.device_target, name)


_before_backend_build = ctypes.CFUNCTYPE(None)(lambda: set_target("CPU"))


def _partition_for_ascend() -> None:
    core = ctypes.CDLL(str(find_mindspore() / "lib/libmindspore_core.so"))
    ctypes.c_void_p.in_dll(core, "_ZN9mindspore9MsContext6seter_E").value = None  # it would load the Ascend plugin
    hook = ctypes.c_void_p.in_dll(ctypes.CDLL(None), "before_backend_build")
    hook.value = ctypes.cast(_before_backend_build, ctypes.c_void_p).value
    compile_graph = GraphExecutor_.compile

    def compile_for_ascend(*args: Any) -> Any:
        if "auto_parallel" in ms.get_auto_parallel_context("parallel_mode"):
            set_target("Ascend")
        try:
            return compile_graph(*args)
        finally:
            set_target("CPU")

    GraphExecutor_.compile = compile_for_ascend
