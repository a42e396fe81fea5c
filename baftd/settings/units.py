"""Values with units, as pure functions: sizes ("4 GiB"), durations ("10 min"), intervals ("100 steps"), shares ("1 %").

Every function takes what a flag, a variable or a TOML file holds and raises `ValueError` with a sentence that says what
was expected. A bare number is refused wherever more than one unit could be meant.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from fractions import Fraction

from baftd.limits import LARGEST

__all__ = ["Every", "format_duration", "format_share", "format_size", "parse_duration", "parse_every", "parse_rate",
           "parse_share", "parse_size", "parse_steps"]  # fmt: skip

_NUMBER = r"(?:[0-9][0-9_]*(?:\.[0-9]+)?|\.[0-9]+)"
_NUMBER_AND_UNIT = re.compile(rf"\s*([+-]?{_NUMBER})\s*([A-Za-zµ]*)\s*")
_TERM = re.compile(rf"{_NUMBER}\s*[A-Za-z]+")
_COMPOUND = re.compile(rf"\s*(?:{_TERM.pattern}\s*){{2,}}")
_RATE = re.compile(rf"{_NUMBER_AND_UNIT.pattern}(?:/\s*(?i:s|sec|second)\s*)?")

_SIZE_UNITS = {"b": 1, "byte": 1, "bytes": 1}
for _power, _letter in enumerate("kmgtp", start=1):
    _SIZE_UNITS[f"{_letter}b"] = 1000**_power
    _SIZE_UNITS[f"{_letter}ib"] = _SIZE_UNITS[f"{_letter}i"] = 1024**_power

_TIME_UNITS = {
    **dict.fromkeys(("ms", "millisecond", "milliseconds"), 0.001),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1.0),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60.0),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600.0),
    **dict.fromkeys(("d", "day", "days"), 86400.0),
    **dict.fromkeys(("w", "week", "weeks"), 604800.0),
}

_MAX_SIZE = 1 << 60
_MAX_SECONDS = 10 * 365 * 86400.0
_MAX_STEPS = LARGEST


def _split(value: object, expected: str) -> tuple[Fraction, str]:
    if not isinstance(value, str):
        raise ValueError(f"{value!r} has no unit; expected {expected}")
    match = _NUMBER_AND_UNIT.fullmatch(value)
    if match is None:
        raise ValueError(f"{value!r} is not a number with a unit; expected {expected}")
    return Fraction(match[1].replace("_", "")), match[2]


def parse_size(value: object) -> int:
    """Parse "4 GiB", "4Gi" or "512MB" into bytes. Only 0 needs no unit."""
    expected = 'a size such as "4 GiB" or "512 MB"'
    if _is_zero(value):
        return 0
    return _to_bytes(value, *_split(value, expected), expected)


def parse_rate(value: object) -> int:
    """Parse "100 MB/s", "800 Mb/s" or "10 Gbps" into bytes per second. The "/s" is optional.

    "Mb", "Mbit" and "Mbps" are bits. An all-lowercase "mb" makes no distinction by case and is bytes, as in a size.
    """
    expected = 'a rate such as "500 MB/s" or "10 Gbit/s"'
    match = _RATE.fullmatch(str(value))
    if match is None:
        raise ValueError(f"{value!r} is not a number with a unit; expected {expected}")
    number, unit = _split(match[1] + match[2], expected)
    if number == 0 and not unit:
        return 0
    if re.fullmatch(r"[KMGTP][iI]?b|(?i:[kmgtp]i?)?(?:bps|(?i:bits?))", unit):
        number, unit = number / 8, unit.lower().partition("b")[0] + "b"
    elif unit.endswith("Bps"):
        unit = unit.removesuffix("ps")
    return _to_bytes(value, number, unit, expected)


def _is_zero(value: object) -> bool:
    return value.strip() == "0" if isinstance(value, str) else value == 0 and not isinstance(value, bool)


def _to_bytes(value: object, number: Fraction, unit: str, expected: str) -> int:
    if unit == "":
        raise ValueError(f"{value!r} has no unit; expected {expected}")
    if (prefix := unit.upper()) in ("K", "M", "G", "T", "P"):  # binary in Docker and Slurm, decimal in Kubernetes
        raise ValueError(f"{value!r} is ambiguous; write {prefix}iB (powers of 1024) or {prefix}B (powers of 1000)")
    factor = _SIZE_UNITS.get(unit.lower())
    if factor is None:
        raise ValueError(f"{value!r}: there is no unit of size {unit!r}; expected {expected}")
    size = number * factor
    if size < 0 or size > _MAX_SIZE:
        raise ValueError(f"{value!r} is not between 0 and {format_size(_MAX_SIZE)}")
    if factor == 1 and size != int(size):
        raise ValueError(f"{value!r} is not a whole number of bytes")
    return math.ceil(size)


def parse_duration(value: object) -> float:
    """Parse "10 min", "10m", "1.5 h" or "1h30m" into seconds. Only 0 needs no unit."""
    expected = 'a duration such as "90 s", "10 min" or "1h30m"'
    if _is_zero(value):
        return 0.0
    terms = _TERM.findall(value) if isinstance(value, str) and _COMPOUND.fullmatch(value) else [value]
    seconds, previous = Fraction(0), math.inf
    for term in terms:
        number, unit = _split(term, expected)
        if unit == "":
            raise ValueError(f"{value!r} has no unit; expected {expected}")
        if unit == "M" and previous != _TIME_UNITS["h"]:
            raise ValueError(f'{value!r} is ambiguous: "M" can mean months or millions; write "m" for minutes')
        factor = _TIME_UNITS.get(unit.lower())
        if factor is None:
            raise ValueError(f"{value!r}: there is no unit of time {unit!r}; expected {expected}")
        if factor >= previous:
            raise ValueError(f"{value!r}: units must go from largest to smallest; expected {expected}")
        seconds, previous = seconds + number * Fraction(factor), factor
    if not 0 <= seconds <= _MAX_SECONDS:
        raise ValueError(f"{value!r} is not between 0 and 10 years")
    return float(seconds)


@dataclass(frozen=True)
class Every:
    """An interval, counted either in steps or in seconds; the other one is 0."""

    steps: int = 0
    seconds: float = 0.0

    def __post_init__(self) -> None:
        if (self.steps > 0) == (self.seconds > 0) or self.steps < 0 or not 0 <= self.seconds < math.inf:
            raise ValueError(f"an interval is steps or seconds and positive, not {self.steps} and {self.seconds}")

    def __str__(self) -> str:
        if self.seconds:
            return format_duration(self.seconds)
        return "every step" if self.steps == 1 else f"{self.steps} steps"


def parse_every(value: object) -> Every:
    """An interval from "100 steps", "10 min" or "every step"."""
    return _every(value, '"100 steps", "10 min" or "every step"')


def _every(value: object, expected: str) -> Every:
    if isinstance(value, Every):
        return value
    text = re.sub(r"(?i)^\s*every\s+", "", value) if isinstance(value, str) else value
    if isinstance(text, str) and text.strip().lower() == "step" and text != value:
        return Every(steps=1)
    if not (isinstance(text, str) and _COMPOUND.fullmatch(text)):
        number, unit = _split(text, expected)
        if unit.lower() in ("step", "steps"):
            return Every(steps=_steps(value, number))
        if unit == "":
            raise ValueError(f"{value!r} has no unit: steps or time? Expected {expected}")
        if unit.lower() not in _TIME_UNITS:
            raise ValueError(f"{value!r}: there is no interval in {unit!r}; expected {expected}")
    seconds = parse_duration(text)
    if seconds == 0:
        raise ValueError(f"{value!r} is no interval; expected {expected}")
    return Every(seconds=seconds)


def _steps(value: object, number: Fraction) -> int:
    if number > _MAX_STEPS:
        raise ValueError(f"{value!r} is more than {_MAX_STEPS:,} steps, the most that can be said")
    if number != int(number):
        raise ValueError(f"{value!r} is not a whole number of steps")
    if number < 1:
        raise ValueError(f"{value!r} is not a positive number of steps")
    return int(number)


def parse_steps(value: object) -> int:
    """A positive number of steps from 100, "100", "100 steps" or "every step"; no time is meant: no unit is needed."""
    expected = 'a number of steps such as "100 steps"'
    if isinstance(value, bool | float):
        raise ValueError(f"{value!r} is not a whole number of steps; expected {expected}")
    text = value
    if isinstance(value, int):
        text = f"{value} steps"
    elif isinstance(value, str) and re.fullmatch(r"\s*[+-]?[0-9][0-9_]*(?:\.[0-9]+)?\s*", value):
        text = f"{value.strip()} steps"
    every = _every(text, expected)
    if not every.steps:
        raise ValueError(f"{value!r} is a time; this interval is counted in steps")
    return every.steps


def parse_share(value: object) -> float:
    """A part of a whole (0.01) from "1 %", "0.5%". Above 0, at most 100 %."""
    expected = 'a share such as "1 %"'
    match = re.fullmatch(rf"\s*({_NUMBER})\s*%\s*", value) if isinstance(value, str) else None
    if match is None:
        raise ValueError(f"{value!r} is not a share of something; expected {expected}")
    percent = float(match[1])
    if not 0 < percent <= 100:
        raise ValueError(f"{value!r} is not above 0 % and at most 100 %")
    return percent / 100


def format_share(share: float) -> str:
    """Text that `parse_share` reads back to the same number."""
    return f"{100 * share:.10g} %"


def format_size(size: int) -> str:
    """Text that `parse_size` reads back to the same number; the shortest exact form in binary units."""
    if size == 0:
        return "0"
    for power, letter in ((5, "P"), (4, "T"), (3, "G"), (2, "M"), (1, "K")):
        if size % 1024**power == 0:
            return f"{size // 1024**power} {letter}iB"
    return f"{size} B"


def format_duration(seconds: float) -> str:
    """Text that `parse_duration` reads back to the same number."""
    if seconds == 0:
        return "0"
    for unit, factor in (("h", 3600.0), ("min", 60.0), ("s", 1.0)):
        if seconds % factor == 0:
            return f"{int(seconds // factor)} {unit}"
    text = f"{seconds:.9f}".rstrip("0").rstrip(".")
    return f"{text} s"
