"""Resolve the adapter's lazy exports once, in the fork server, since each lookup checks the installed versions."""

from baft_mindspore import BaftCallback, attach

__all__ = ["BaftCallback", "attach"]
