"""Expose the callback to `auto_register: baft.BaftCheckpoint`.

MindFormers copies this file to its module cache and executes the copy, so it must not contain the implementation.
"""

from baft_mindspore.integrations.mindformers import BaftCheckpoint

__all__ = ["BaftCheckpoint"]
