"""Print each wire message in hexadecimal, once with all fields and once with only the required ones."""

import json
from typing import get_args

from msgspec import inspect

from baftd.wire import codec, messages
from baftd.wire.messages import nodes


def sample(kind, full):
    """Build a value that satisfies the constraints of the msgspec type `kind`."""
    match kind:
        case inspect.StructType() | inspect.TypedDictType():
            fields = [field for field in kind.fields if field.required or (full and field.name != "protocol")]
            return kind.cls(**{field.name: sample(field.type, full) for field in fields})
        case inspect.UnionType():
            return sample(next(one for one in kind.types if not isinstance(one, inspect.NoneType)), full)
        case inspect.ListType() | inspect.VarTupleType():
            return [sample(kind.item_type, full)] * (kind.min_length or 1)
        case inspect.TupleType():
            return [sample(one, full) for one in kind.item_types]
        case inspect.DictType():
            return {sample(kind.key_type, full): sample(kind.value_type, full)}
        case inspect.LiteralType():
            return kind.values[-1 if full else 0]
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


channels = {
    "request": messages.Request,
    "reply": messages.Reply,
    "node_request": nodes.NodeRequest,
    "node_reply": nodes.NodeReply,
}
samples = {}
for channel, union in channels.items():
    for cls in get_args(union):
        for form in ("full", "minimal"):
            data = codec.encode(sample(inspect.type_info(cls), form == "full"))
            getattr(codec, f"decode_{channel}")([data])
            samples[f"{channel} {cls.__struct_config__.tag} {form}"] = data.hex()
print(json.dumps(samples))
