"""Print lines and tables."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence

__all__ = ["print_line", "print_stderr", "print_table", "print_wrapped", "printable"]

_WIDTH = 100
_WORD = re.compile(r"( *)((?:`[^`]{1,80}`|[^ ])+)")
"""Leading spaces and a word. A command in backticks counts as one word, so that it can be copied from one line."""


def printable(text: str) -> str:
    """Replace control characters, so that external text (reasons, names, paths) cannot send escapes to a terminal."""
    return "".join(character if character.isprintable() else "�" for character in text)


def print_line(text: str) -> None:
    """Print one line."""
    print(printable(text))


def print_wrapped(text: str, *, indent: int = 0, hanging: int = 2) -> None:
    """Print `text` wrapped at 100 columns, with continuation lines indented by `hanging` more columns.

    Lines break only between words, so a path that is longer than a line is printed in one piece.
    """
    line = " " * indent
    for spaces, word in _WORD.findall(printable(text)):
        if line.strip() and len(line) + len(spaces) + len(word) > _WIDTH:
            print(line)
            line = " " * (indent + hanging) + word
        else:
            line += spaces + word
    print(line)


def print_stderr(text: str) -> None:
    """Print one line to stderr with the "baftd:" prefix."""
    print(f"baftd: {printable(text)}", file=sys.stderr)


def print_table(columns: Sequence[str], rows: Sequence[Sequence[str]], *, right: Sequence[str] = ()) -> None:
    """Print aligned columns, right-justifying those named in `right`. Long cells wrap only on a terminal."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    terminal = sys.stdout.isatty()
    table = Table(box=None, pad_edge=False, header_style="bold" if terminal else "", padding=(0, 2, 0, 0))
    for column in columns:
        justify = "right" if column in right else "left"
        table.add_column(Text(column), justify=justify, no_wrap=not terminal, overflow="fold")  # type: ignore[arg-type]
    for row in rows:
        table.add_row(*(Text(printable(cell)) for cell in row))
    console = Console(file=sys.stdout, width=None if terminal else 4000, highlight=False, soft_wrap=False)
    with console.capture() as captured:
        console.print(table)
    for line in captured.get().splitlines():
        print(line.rstrip())
