"""One valid message of every request type, including types that are added later."""

from __future__ import annotations

from typing import Any

from msgspec import inspect


def sample_request(kind: type) -> Any:
    """Return a message of type `kind` that has only its required fields."""
    return _sample(inspect.type_info(kind))


def _sample(kind: inspect.Type) -> Any:
    """Build a small valid value of a msgspec type."""
    match kind:
        case inspect.StructType() | inspect.TypedDictType():
            return kind.cls(**{field.name: _sample(field.type) for field in kind.fields if field.required})
        case inspect.UnionType():
            return _sample(next(member for member in kind.types if not isinstance(member, inspect.NoneType)))
        case inspect.ListType() | inspect.VarTupleType():
            return [_sample(kind.item_type)] * (kind.min_length or 1)
        case inspect.TupleType():
            return [_sample(item) for item in kind.item_types]
        case inspect.DictType():
            return {_sample(kind.key_type): _sample(kind.value_type)}
        case inspect.LiteralType():
            return kind.values[0]
        case inspect.StrType():
            return "ab" * 16 if kind.pattern else "text".ljust(kind.min_length or 0, "x")
        case inspect.BytesType():
            return b"\xfe" * (kind.min_length or 2)
        case inspect.IntType():
            return (kind.ge or 0) + 1
        case inspect.FloatType():
            return 0.5
        case inspect.BoolType():
            return True
    raise TypeError(f"no sample value for {kind}")
