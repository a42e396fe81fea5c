"""Prepare the docstrings, which are written for `help()`, for the API reference."""

from __future__ import annotations

import re
import textwrap
from typing import Any

import griffe

EXAMPLE = re.compile(r"^Example:\n+((?:    .*\n*)+)", re.MULTILINE)


class Docstrings(griffe.Extension):
    def on_instance(self, *, obj: griffe.Object, **kwargs: Any) -> None:
        """Mark examples as code, which Markdown would otherwise join into a paragraph."""
        if obj.docstring:
            obj.docstring.value = EXAMPLE.sub(
                lambda found: f"**Example:**\n\n```python\n{textwrap.dedent(found[1]).rstrip()}\n```\n\n",
                obj.docstring.value,
            )

    def on_attribute_instance(self, *, attr: griffe.Attribute, **kwargs: Any) -> None:
        """List every member of an enumeration. Those without a docstring would be left out."""
        if attr.name.isupper() and not attr.docstring:
            attr.docstring = griffe.Docstring("", parent=attr)
