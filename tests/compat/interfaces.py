"""Describe the interfaces that can be read from the code, without a daemon."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from tests.compat.node import PROGRAMS, Node
from tests.compat.release import V010, V020, V030, Release


@dataclass(frozen=True)
class Interface:
    """The arguments of a program that prints one golden file, and the framework that it imports."""

    arguments: tuple[str, ...]
    framework: str = "numpy"
    since: Release = V010
    program: str = "describe_api.py"
    marks: tuple[pytest.MarkDecorator, ...] = ()


def _integrations(framework: str, *modules: str, package: str = "baft_torch") -> Interface:
    names = tuple(f"{package}.integrations.{module}" for module in modules)
    return Interface(names, framework, V020, marks=(pytest.mark.slow,))


INTERFACES = {
    "api-core": Interface(("core",)),
    "api-torch": Interface(("baft_torch",), "torch"),
    "api-mindspore": Interface(("baft_mindspore",), "mindspore"),
    "api-jax": Interface(("baft_jax",), "jax", V030, marks=(pytest.mark.slow,)),
    "api-adapter": Interface(("baft_client.adapter.loading", "baft_client.process.group"), since=V030),
    "api-integrations": _integrations("transformers", "accelerate", "dcp", "deepspeed", "lightning", "transformers"),
    "api-megatron": _integrations("megatron", "megatron"),
    "api-torchtitan": _integrations("torchtitan", "torchtitan"),
    "api-mindformers": _integrations("mindformers", "mindformers", package="baft_mindspore"),
    "metrics": Interface(("metrics",), since=V020),
    "wire": Interface((), program="sample_messages.py"),
    "interim": Interface((), since=V030, program="sample_interim.py"),
    "estimators": Interface((), since=V020, program="estimate_costs.py"),
}


def describe_interface(name: str, node: Node) -> dict[str, Any]:
    interface = INTERFACES[name]
    return node.run_python(PROGRAMS / interface.program, *interface.arguments, framework=interface.framework)
