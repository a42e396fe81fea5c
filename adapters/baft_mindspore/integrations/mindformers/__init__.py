"""Checkpoint MindFormers training from its YAML configuration.

Add the callback to the configuration:

    trainer:
      type: CausalLanguageModelingTrainer
      auto_register: baft.BaftCheckpoint
    callbacks:
      - type: BaftCheckpoint
        job: pangu

Then tell MindFormers where to find it, and launch as usual:

    export REGISTER_PATH=$(python -m baft_mindspore.integrations.mindformers)
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from baft_mindspore.integrations.mindformers._callback import BaftCheckpoint

__all__ = ["BaftCheckpoint"]


def __getattr__(name: str) -> object:
    """Import on first use, so that printing the register path neither waits for MindFormers nor includes its log."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    from baft_mindspore._versions import check_mindformers, check_versions
    from baftd.releases import explain_missing_names

    check_versions()
    # A release that is too old lacks names that the callback imports. A checkout has no package metadata.
    check_mindformers(import_module("mindformers").__version__, import_module("mindspore").__version__)
    with explain_missing_names("mindformers"):
        return getattr(import_module(f"{__name__}._callback"), name)
