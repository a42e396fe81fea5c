"""Print each call, answer and event of an interim coordinator in hexadecimal, in all of its forms."""

import json

from msgspec import inspect

from baftd.daemon.interim import codec

MAX_CHOICES = 16


def sample(kind, choice):
    """Build a value of the msgspec type `kind`. Choice 0 is the smallest, and the others select among literals."""
    match kind:
        case inspect.DataclassType() | inspect.NamedTupleType() | inspect.StructType():
            fields = [field for field in kind.fields if field.required or choice]
            # A cadence contains the earlier ones.
            return kind.cls(**{f.name: sample(f.type, 0 if f.name == "earlier" else choice) for f in fields})
        case inspect.UnionType():
            return None if kind.includes_none and not choice else sample(kind.types[0], choice)
        case inspect.ListType() | inspect.VarTupleType() | inspect.FrozenSetType():
            return (sample(kind.item_type, choice),)
        case inspect.TupleType():
            return tuple(sample(one, choice) for one in kind.item_types)
        case inspect.DictType():
            return {sample(kind.key_type, choice): sample(kind.value_type, choice)}
        case inspect.LiteralType() | inspect.EnumType():
            options = kind.values if isinstance(kind, inspect.LiteralType) else list(kind.cls)
            assert len(options) <= MAX_CHOICES, options
            return options[min(choice, len(options) - 1)]
        case inspect.AnyType():
            return 2
    values = {"StrType": "ab" * 16, "BytesType": b"\xfe" * 16, "IntType": 2, "FloatType": 0.5, "BoolType": bool(choice)}
    return values[type(kind).__name__]


samples = {}
for tag, cls in codec._TYPES.items():
    for choice in range(MAX_CHOICES):
        data = codec.encode(sample(inspect.type_info(cls), choice))
        codec.decode(data, cls)
        if data.hex() not in samples.values():
            samples[f"{tag} {choice}"] = data.hex()
print(json.dumps(samples))
