"""Format log events as sentences for people."""

from __future__ import annotations

import re
from collections.abc import Mapping

from baftd.telemetry.trainer_events import ROUTINE, WARNINGS
from baftd.text.display import format_bytes

_CONTEXT = ("job", "rank", "step")
_SIZES = ("bytes", "had")
_FIELD = re.compile(r"\{(\w+)\}")
_OPTIONAL = re.compile(r"<([^<>]*)>")
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029]")


def format_line(level: str, name: str, fields: Mapping[str, object], lead: str | None = None) -> str:
    """Return one line such as `baftd: warning [name] job gpt, rank 0, step 12: the sentence.`."""
    context = ", ".join(f"{key} {fields[key]}" for key in _CONTEXT if key in fields)
    line = f"baftd: {level} [{name}] {f'{context}: ' if context else ''}{describe(name, fields, lead)}"
    return _CONTROL.sub(lambda match: repr(match[0])[1:-1], line)


def describe(name: str, fields: Mapping[str, object], lead: str | None = None) -> str:
    """Return an event as `lead: why; note (other fields). Hint`, without its name, job, rank and step.

    Args:
        name: The event's name.
        fields: Its fields. None of them is required.
        lead: A template in which `{field}` stands for a value, and a part in `<>` is left out unless all its fields
            are present. Defaults to the lead of the trainer's event of this name.
    """
    texts = {key: text for key, value in fields.items() if key not in _CONTEXT and (text := _format_value(key, value))}
    hint = texts.pop("hint", "")
    if lead is None:
        entry = WARNINGS.get(name)
        lead = entry.lead if entry else ROUTINE.get(name, "")
        if entry and entry.logs_remedy and not hint:
            hint = entry.remedy
    sentence = _fill(lead, texts)
    cause = _join(texts.pop("why", ""), "; ", texts.pop("reason", ""))
    sentence = _join(sentence, ": ", _join(cause, "; ", texts.pop("note", ""))) or name.replace("_", " ")
    details = [
        f"{'fencing epoch' if key == 'epoch' else key.replace('_', ' ')}: {text}"
        for key, text in texts.items()
        if key not in ("name", "type") or text not in sentence
    ]
    if details:
        sentence = _join(sentence, " ", f"({', '.join(details)})")
    sentence = _join(sentence, ". ", hint)
    return sentence if sentence.endswith((".", "?")) else f"{sentence}."


def _fill(template: str, texts: dict[str, str]) -> str:
    """Fill in a template and remove the fields that it used from `texts`. Return "" if a required one is missing."""
    template = _OPTIONAL.sub(lambda part: part[1] if texts.keys() >= set(_FIELD.findall(part[1])) else "", template)
    needed = set(_FIELD.findall(template))
    if needed - texts.keys():
        return ""
    return template.format_map({key: texts.pop(key) for key in needed})


def _join(first: str, separator: str, second: str) -> str:
    """Join two clauses, or start a new sentence if the first has ended."""
    if not (first and second):
        return first or second
    if first.endswith("."):
        return f"{first} {second[0].upper()}{second[1:]}"
    return f"{first}{separator}{second}"


def _format_value(key: str, value: object) -> str:
    if key == "deadline" and not value:  # 0 means that there is none
        return ""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:g}"
    if isinstance(value, list):
        return ", ".join(map(str, value))
    text = "" if value is None else str(value)
    return format_bytes(int(text)) if key in _SIZES and re.fullmatch(r"[0-9]{1,19}", text) else text
