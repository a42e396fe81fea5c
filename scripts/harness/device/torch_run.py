"""Run an unmodified PyTorch program, and the Python processes that it starts, on the simulated device.

    python -m scripts.harness.device.torch_run --flavor cuda train.py --steps 10
    python -m scripts.harness.device.torch_run --flavor npu --options '{"lead": 0.1}' -m baftd.cli.main selftest
    python -m scripts.harness.device.torch_run --cuda-build .venv/site-packages/torch-cuda train.py

A process gets the device when it imports torch. `torch_backend.installed()` returns its controls.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from pathlib import Path
from typing import Any

from scripts.harness.device import cuda_runtime
from scripts.harness.device.runner import exec_program, python_path

__all__ = ["FLAVORS", "environment"]

FLAVORS = ("cuda", "npu", "other")


def environment(flavor: str, **options: Any) -> dict[str, str]:
    """Return the environment variables to add so that Python processes install the simulated device.

    The arguments are those of `torch_backend.install`.
    """
    return {
        "PYTHONPATH": python_path("torch_site"),
        "SIMULATED_TORCH_DEVICE": json.dumps({"flavor": flavor, **options}),
        "SIMULATED_TORCH_CACHE": tempfile.gettempdir(),  # a child with its own TMPDIR would compile again
    }


def main() -> None:
    """Replace this process with a Python interpreter that runs the remaining arguments."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--flavor", choices=FLAVORS, default="cuda", help="the device type (default: cuda)")
    parser.add_argument("--options", type=json.loads, default={}, help="arguments of Simulator, as a JSON object")
    parser.add_argument("--cuda-build", type=Path, metavar="DIR", help="use the CUDA build of torch in this directory")

    def variables(args: argparse.Namespace) -> dict[str, str]:
        added = environment(args.flavor, **args.options)
        if args.cuda_build is None:
            return added
        if args.flavor != "cuda":
            parser.error("--cuda-build needs --flavor cuda")
        return added | cuda_runtime.environment(args.cuda_build, added["PYTHONPATH"])

    exec_program(parser, variables)


if __name__ == "__main__":
    main()
