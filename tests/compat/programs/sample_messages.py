"""Print each wire message in hexadecimal, with all fields, with only the required ones, and with each other choice."""

import json
from typing import get_args

from msgspec import inspect

from baftd.wire import codec, messages
from baftd.wire.messages import nodes

MAX_CHOICES = 16


def sample(kind, full, choice=0):
    """Build a valid value of the msgspec type `kind`. `choice` selects among literals, booleans and union members."""

    def pick(options, default):
        assert len(options) <= MAX_CHOICES, options
        return options[choice - 1] if 0 < choice <= len(options) else options[default]

    match kind:
        case inspect.StructType() | inspect.TypedDictType():
            fields = [field for field in kind.fields if field.required or (full and field.name != "protocol")]
            return kind.cls(**{field.name: sample(field.type, full, choice) for field in fields})
        case inspect.UnionType():
            return sample(pick([one for one in kind.types if not isinstance(one, inspect.NoneType)], 0), full, choice)
        case inspect.ListType() | inspect.VarTupleType():
            return [sample(kind.item_type, full, choice)] * (kind.min_length or 1)
        case inspect.TupleType():
            return [sample(one, full, choice) for one in kind.item_types]
        case inspect.DictType():
            return {sample(kind.key_type, full, choice): sample(kind.value_type, full, choice)}
        case inspect.LiteralType():
            return pick(kind.values, -1 if full else 0)
        case inspect.StrType():
            return "ab" * 16 if kind.pattern else "text".ljust(kind.min_length or 0, "x")
        case inspect.BytesType():
            return b"\xfe" * (kind.min_length or 2)
        case inspect.IntType():
            return (kind.ge or 0) + 1
        case inspect.FloatType():
            return 0.5
        case inspect.BoolType():
            return pick([False, True], 1)
    raise TypeError(f"no sample value for {kind}")


channels = {
    "request": messages.Request,
    "reply": messages.Reply,
    "node_request": nodes.NodeRequest,
    "node_reply": nodes.NodeReply,
}
forms = {"full": 0, "minimal": 0} | {f"choice {choice}": choice for choice in range(1, MAX_CHOICES + 1)}
samples = {}
for channel, union in channels.items():
    for cls in get_args(union):
        for form, choice in forms.items():
            data = codec.encode(sample(inspect.type_info(cls), form != "minimal", choice))
            getattr(codec, f"decode_{channel}")([data])
            if not choice or data.hex() not in samples.values():
                samples[f"{channel} {cls.__struct_config__.tag} {form}"] = data.hex()
print(json.dumps(samples))
