"""Parse and format sizes ("4 GiB"), durations ("10 min"), intervals ("100 steps") and percentages ("1 %").

Each parser accepts a value from a flag, a variable or a TOML file, and raises `ValueError` with a message that gives
the expected form. A bare number is rejected if its unit would be ambiguous.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from fractions import Fraction

from baftd.limits import LARGEST

__all__ = ["Every", "format_duration", "format_share", "format_size", "parse_duration", "parse_every", "parse_rate",
           "parse_share", "parse_size", "parse_steps"]  # fmt: skip

# The bounds keep the matching of a long value linear.
_NUMBER = r"(?:[0-9][0-9_]{0,999}(?:\.[0-9]{1,999})?|\.[0-9]{1,999})"
_NUMBER_AND_UNIT = re.compile(rf"\s*([+-]?{_NUMBER})\s{{0,99}}([A-Za-zµ]*)\s*")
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
        raise ValueError(f"{value!r}: unknown size unit {unit!r}; expected {expected}")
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
            raise ValueError(f"{value!r}: unknown time unit {unit!r}; expected {expected}")
        if factor >= previous:
            raise ValueError(f"{value!r}: units must go from largest to smallest; expected {expected}")
        seconds, previous = seconds + number * Fraction(factor), factor
    if not 0 <= seconds <= _MAX_SECONDS:
        raise ValueError(f"{value!r} is not between 0 and 10 years")
    return float(seconds)


@dataclass(frozen=True)
class Every:
    """An interval in either steps or seconds. The other field is 0."""

    steps: int = 0
    seconds: float = 0.0

    def __post_init__(self) -> None:
        if (self.steps > 0) == (self.seconds > 0) or self.steps < 0 or not 0 <= self.seconds < math.inf:
            raise ValueError(
                f"expected either steps or seconds to be positive, got {self.steps} steps and {self.seconds} s"
            )

    def __str__(self) -> str:
        if self.seconds:
            return format_duration(self.seconds)
        return "every step" if self.steps == 1 else f"{self.steps} steps"


def parse_every(value: object) -> Every:
    """Parse an interval such as "100 steps", "10 min" or "every step". Raise `ValueError` if it is invalid."""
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
            raise ValueError(f"{value!r}: unknown interval unit {unit!r}; expected {expected}")
    seconds = parse_duration(text)
    if seconds == 0:
        raise ValueError(f"{value!r} is not a positive interval; expected {expected}")
    return Every(seconds=seconds)


def _steps(value: object, number: Fraction) -> int:
    if number > _MAX_STEPS:
        raise ValueError(f"{value!r} exceeds the maximum of {_MAX_STEPS:,} steps")
    if number != int(number):
        raise ValueError(f"{value!r} is not a whole number of steps")
    if number < 1:
        raise ValueError(f"{value!r} is not a positive number of steps")
    return int(number)


def parse_steps(value: object) -> int:
    """Parse a positive number of steps from 100, "100", "100 steps" or "every step". The unit is optional."""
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
    """Parse a percentage such as "1 %" or "0.5%" into a fraction in (0, 1]. Raise `ValueError` if it is invalid."""
    expected = 'a percentage such as "1 %"'
    match = re.fullmatch(rf"\s*({_NUMBER})\s*%\s*", value) if isinstance(value, str) else None
    if match is None:
        raise ValueError(f"{value!r} is not a percentage; expected {expected}")
    percent = float(match[1])
    if not 0 < percent <= 100:
        raise ValueError(f"{value!r} is out of range; expected above 0 % and at most 100 %")
    return percent / 100


def format_share(share: float) -> str:
    """Format a fraction as a percentage that `parse_share` parses back to the same value."""
    return f"{100 * share:.10g} %"


def format_size(size: int) -> str:
    """Format bytes in the largest binary unit that is exact, so that `parse_size` returns the same value."""
    if size == 0:
        return "0"
    for power, letter in ((5, "P"), (4, "T"), (3, "G"), (2, "M"), (1, "K")):
        if size % 1024**power == 0:
            return f"{size // 1024**power} {letter}iB"
    return f"{size} B"


def format_duration(seconds: float) -> str:
    """Format seconds as text that `parse_duration` parses back to the same value."""
    if seconds == 0:
        return "0"
    for unit, factor in (("h", 3600.0), ("min", 60.0), ("s", 1.0)):
        if seconds % factor == 0:
            return f"{int(seconds // factor)} {unit}"
    text = f"{seconds:.9f}".rstrip("0").rstrip(".")
    return f"{text} s"
