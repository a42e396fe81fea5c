"""Read and write the pickles of a DCP directory without importing or calling anything that they name.

This is the only module of baftd that may import pickle, and only the `baftd` command may reach it. `loads` interprets
the opcodes itself, because a few bytes can crash Python's unpickler or exhaust its memory. It accepts a fixed list of
names and replaces each with an inert description. `dumps` emits references to torch's classes by name.
"""

from __future__ import annotations

import io
import pickle
import pickletools
import struct
from collections.abc import Callable, Iterable
from functools import partial
from operator import length_hint
from typing import IO, Any

from baftd.convert.dcp.dtypes import BY_STORAGE, BY_TORCH_NAME, UNTYPED_STORAGE
from baftd.errors import FormatError
from baftd.limits import MAX_PICKLE_NESTING, MAX_PICKLE_REPEATS
from baftd.system.collector import collector_paused

__all__ = ["DCP_METADATA", "STORAGE_INFO", "Call", "Global", "Instance", "PersistentId", "Pickled", "dumps", "loads"]

DCP_METADATA = "torch.distributed.checkpoint.metadata"
STORAGE_INFO = "torch.distributed.checkpoint.filesystem._StorageInfo"

_ORDERED_DICT = "collections.OrderedDict"
_METADATA_CLASSES = (
    "BytesStorageMetadata", "ChunkStorageMetadata", "Metadata", "MetadataIndex", "StorageMeta", "TensorProperties",
    "TensorStorageMetadata", "_MEM_FORMAT_ENCODING",
)  # fmt: skip
_ALLOWED = frozenset(
    {
        *(f"{DCP_METADATA}.{name}" for name in _METADATA_CLASSES),
        STORAGE_INFO,
        *BY_TORCH_NAME,
        *BY_STORAGE,
        UNTYPED_STORAGE,
        _ORDERED_DICT,
        "torch.Size",
        "torch.device",
        "torch.serialization._get_layout",
        "torch._utils._rebuild_parameter",
        "torch._utils._rebuild_tensor_v2",
        "torch._utils._rebuild_tensor_v3",
        "_codecs.encode",
        "__builtin__.bytes",
        "__builtin__.set",
        # StorageMeta.checkpoint_id
        *(f"{module}.{name}" for module in ("pathlib", "pathlib._local") for name in ("PosixPath", "WindowsPath")),
    }
)


class Global:
    """A class, function or constant, identified by its qualified name."""

    __slots__ = ("name",)

    def __init__(self, name: str) -> None:
        self.name = name


class Call:
    """The result of calling the global `name` with `args`."""

    __slots__ = ("args", "name")

    def __init__(self, name: str, *args: Any) -> None:
        self.name, self.args = name, args


class Instance:
    """An object of the class `name`, with the result of its `__getstate__()`."""

    __slots__ = ("name", "state")

    def __init__(self, name: str, state: Any = None) -> None:
        self.name, self.state = name, state


class PersistentId:
    """A reference to data outside the pickle. `torch.save` uses it for storages."""

    __slots__ = ("value",)

    def __init__(self, value: Any) -> None:
        self.value = value


class Pickled:
    """A value that is serialized once, for `dumps` to write many times."""

    __slots__ = ("opcodes",)

    def __init__(self, value: object) -> None:
        self.opcodes = bytearray()
        _write(self.opcodes, value)


# ---------------------------------------------------------------------------------------------- reading


_HINT = "Only tensors and plain data that dcp.save() wrote with the default planner can be imported."
_LITERALS = frozenset(
    {
        "INT", "BININT", "BININT1", "BININT2", "LONG", "LONG1", "LONG4", "FLOAT", "BINFLOAT", "NONE", "STRING",
        "BINSTRING", "SHORT_BINSTRING", "UNICODE", "BINUNICODE", "SHORT_BINUNICODE", "BINUNICODE8", "BINBYTES",
        "SHORT_BINBYTES", "BINBYTES8",
    }
)  # fmt: skip
_CONSTRUCTORS: dict[str, tuple[int | None, Callable[[list[Any]], Any]]] = {
    "NEWTRUE": (0, lambda _: True),
    "NEWFALSE": (0, lambda _: False),
    "EMPTY_TUPLE": (0, tuple),
    "EMPTY_LIST": (0, list),
    "EMPTY_DICT": (0, dict),
    "EMPTY_SET": (0, set),
    "TUPLE1": (1, tuple),
    "TUPLE2": (2, tuple),
    "TUPLE3": (3, tuple),
    "TUPLE": (None, tuple),
    "LIST": (None, list),
    "DICT": (None, lambda items: dict(_pairs(items))),
    "FROZENSET": (None, frozenset),
    "BINPERSID": (1, lambda items: PersistentId(*items)),
    "NEWOBJ": (2, lambda items: Instance(_name_of(items[0]))),
    "REDUCE": (2, lambda items: _call(*items)),
}
"""For each opcode that creates a value, its number of operands (None: all since the mark) and its function."""
_MUTATORS: dict[str, tuple[int | None, Callable[[Any, list[Any]], None]]] = {
    "APPEND": (1, list.extend),
    "APPENDS": (None, list.extend),
    "SETITEM": (2, lambda target, items: dict.update(target, _pairs(items))),
    "SETITEMS": (None, lambda target, items: dict.update(target, _pairs(items))),
    "ADDITEMS": (None, set.update),
    "BUILD": (1, lambda target, items: _set_state(target, *items)),
}
"""The same for each opcode that changes the value below its operands."""


def _pairs(items: list[Any]) -> Iterable[tuple[Any, Any]]:
    return zip(items[::2], items[1::2], strict=True)


def _name_of(value: Any) -> str:
    if not isinstance(value, Global):
        raise TypeError(f"a {type(value).__name__} is not callable")
    return value.name


def _call(function: Any, arguments: Any) -> Any:
    name = _name_of(function)
    return dict(*arguments) if name == _ORDERED_DICT else Call(name, *arguments)


def _set_state(target: Any, state: Any) -> None:
    if isinstance(target, Instance):
        target.state = state
    elif not isinstance(target, Call | dict):  # such as the `_metadata` of a state dict, which is not needed
        raise TypeError(f"a {type(target).__name__} has no state")


class _Entry:
    """A value on the stack, with its depth and the number of values that it expands to."""

    __slots__ = ("depth", "is_shared", "size", "value")

    def __init__(self, value: Any, size: int = 1) -> None:
        self.value, self.size, self.depth, self.is_shared = value, size, 0, False


class _Interpreter:
    """Runs the opcodes of one pickle, and checks each value against the limits before it is built or hashed."""

    def __init__(self, data: bytes, source: str) -> None:
        self._stream, self._source = io.BytesIO(data), source
        self._stack: list[_Entry] = []
        self._outer_stacks: list[list[_Entry]] = []
        self._memo: dict[int, _Entry] = {}
        self._repeats_left = MAX_PICKLE_REPEATS + 4 * len(data)

    def run(self) -> Any:
        stream, memo = self._stream, self._memo
        for code in iter(partial(stream.read, 1), pickle.STOP):
            if code == pickle.MEMOIZE:  # a third of all opcodes
                memo[len(memo)] = self._stack[-1]
            elif (opcode := _OPCODES.get(code)) is not None:
                execute, read_argument, constant = opcode
                execute(self, read_argument(stream) if read_argument else constant)
            else:
                raise ValueError(f"unknown opcode {code!r}" if code else "the data ends before STOP")
        (result,) = self._stack
        return result.value

    def memoize(self, index: int) -> None:
        self._memo[index] = self._stack[-1]

    def push_literal(self, value: Any) -> None:
        length = value.bit_length() // 8 if type(value) is int else length_hint(value)
        self._stack.append(_Entry(value, 1 + length // 64))

    def construct(self, constructor: tuple[int | None, Callable[[list[Any]], Any]]) -> None:
        count, build = constructor
        entry = _Entry(None)
        entry.value = build([] if count == 0 else self._move_into(entry, self._pop(count)))
        self._stack.append(entry)

    def mutate(self, mutator: tuple[int | None, Callable[[Any, list[Any]], None]]) -> None:
        count, change = mutator
        operands = self._pop(count)
        entry = self._stack[-1]
        if entry.is_shared:
            raise ValueError("a value contains itself")
        change(entry.value, self._move_into(entry, operands))

    def mark(self, _: None) -> None:
        self._outer_stacks.append(self._stack)
        self._stack = []
        self._check_depth(len(self._outer_stacks))

    def push_inline_global(self, names: str) -> None:
        self._push_global(*names.split(" ", 1))

    def push_stack_global(self, _: None) -> None:
        self._push_global(*(entry.value for entry in self._pop(2)))

    def skip(self, _: object) -> None:
        """Ignore an opcode that only describes the stream."""

    def _pop(self, count: int | None) -> list[_Entry]:
        if count is None:
            operands, self._stack = self._stack, self._outer_stacks.pop()
            return operands
        operands = self._stack[-count:]
        if len(operands) < count:
            raise ValueError("an opcode lacks operands")
        del self._stack[-count:]
        return operands

    def _move_into(self, parent: _Entry, operands: list[_Entry]) -> list[Any]:
        values = []
        for operand in operands:
            values.append(operand.value)
            parent.size += operand.size
            if operand.depth >= parent.depth:
                parent.depth = operand.depth + 1
                self._check_depth(parent.depth)
        return values

    def _check_depth(self, depth: int) -> None:
        if depth > MAX_PICKLE_NESTING:
            problem = f"{self._source} is nested too deeply: the limit is {MAX_PICKLE_NESTING} levels."
            raise FormatError(problem, hint=_HINT)

    def repeat(self, index: int) -> None:
        """Push an earlier value. It may not change afterwards, so its size stays right and it cannot form a cycle."""
        entry = self._memo[index]
        entry.is_shared = True
        self._repeats_left -= entry.size
        if self._repeats_left < 0:
            problem = f"{self._source} repeats values by reference beyond the limit of {MAX_PICKLE_REPEATS:,}."
            raise FormatError(problem, hint=_HINT)
        self._stack.append(entry)

    def _push_global(self, module: Any, name: Any) -> None:
        qualified = ".".join((module, name))
        if qualified not in _ALLOWED:
            raise FormatError(
                f"{self._source} names {qualified[:200]!r}, which is not on the allow-list. Nothing was executed.",
                hint=_HINT,
            )
        self._stack.append(_Entry(Global(qualified)))


_Handler = Callable[[_Interpreter, Any], None]
_HANDLERS: dict[str, _Handler] = {
    **dict.fromkeys(("BINPUT", "LONG_BINPUT", "PUT"), _Interpreter.memoize),
    **dict.fromkeys(("BINGET", "LONG_BINGET", "GET"), _Interpreter.repeat),
    **dict.fromkeys(_LITERALS, _Interpreter.push_literal),
    **dict.fromkeys(_CONSTRUCTORS, _Interpreter.construct),
    **dict.fromkeys(_MUTATORS, _Interpreter.mutate),
    **dict.fromkeys(("PROTO", "FRAME"), _Interpreter.skip),
    "MARK": _Interpreter.mark,
    "GLOBAL": _Interpreter.push_inline_global,
    "STACK_GLOBAL": _Interpreter.push_stack_global,
}


def _refuse(name: str, _interpreter: _Interpreter, _argument: object) -> None:
    raise ValueError(f"unsupported opcode {name}")


_OPCODES: dict[bytes, tuple[_Handler, Callable[[IO[bytes]], Any] | None, object]] = {
    opcode.code.encode("latin1"): (
        _HANDLERS.get(opcode.name, partial(_refuse, opcode.name)),
        opcode.arg.reader if opcode.arg else None,
        _CONSTRUCTORS.get(opcode.name) or _MUTATORS.get(opcode.name),
    )
    for opcode in pickletools.opcodes
}
"""Each opcode's handler, the reader of its argument, and what the handler gets if it has no argument."""


@collector_paused()
def loads(data: bytes, source: str) -> Any:
    """Parse a pickle into plain data and `Global`, `Call`, `Instance` and `PersistentId` objects.

    Args:
        data: The pickle.
        source: Its description in error messages.

    Raises:
        FormatError: The pickle is truncated or malformed, exceeds a limit, or names something that is not allowed.
    """
    try:
        return _Interpreter(data, source).run()
    except (ArithmeticError, LookupError, TypeError, ValueError) as error:
        raise FormatError(
            f"{source} is truncated or is not a valid pickle: {type(error).__name__}: {str(error)[:200]}."
        ) from error


# ---------------------------------------------------------------------------------------------- writing


def dumps(value: object) -> bytes:
    """Serialize what `loads` returns, with only the opcodes that `torch.load(weights_only=True)` accepts.

    Raises:
        TypeError: A value has an unsupported type.
    """
    out = bytearray(pickle.PROTO + b"\x02")
    _write(out, value)
    return bytes(out + pickle.STOP)


def _write(out: bytearray, value: object) -> None:
    if value is None:
        out += pickle.NONE
    elif type(value) is bool:
        out += pickle.NEWTRUE if value else pickle.NEWFALSE
    elif type(value) is int:
        data = value.to_bytes(value.bit_length() // 8 + 1, "little", signed=True)
        out += pickle.LONG1 + bytes([len(data)]) if len(data) < 256 else pickle.LONG4 + struct.pack("<i", len(data))
        out += data
    elif type(value) is float:
        out += pickle.BINFLOAT + struct.pack(">d", value)
    elif type(value) is str:
        data = value.encode("utf-8", "surrogatepass")
        out += pickle.BINUNICODE + struct.pack("<I", len(data)) + data
    elif type(value) is bytes:
        _write(out, Call("_codecs.encode", value.decode("latin1"), "latin1"))
    elif isinstance(value, Pickled):
        out += value.opcodes
    elif isinstance(value, tuple):
        _write_items(out, b"", value, pickle.TUPLE)
    elif isinstance(value, list):
        _write_items(out, pickle.EMPTY_LIST, value, pickle.APPENDS)
    elif isinstance(value, dict):
        _write_items(out, pickle.EMPTY_DICT, (each for item in value.items() for each in item), pickle.SETITEMS)
    elif isinstance(value, set):
        _write(out, Call("__builtin__.set", list(value)))
    else:
        _write_object(out, value)


def _write_items(out: bytearray, start: bytes, items: Iterable[object], end: bytes) -> None:
    out += start + pickle.MARK
    for item in items:
        _write(out, item)
    out += end


def _write_object(out: bytearray, value: object) -> None:
    if isinstance(value, PersistentId):
        _write(out, value.value)
        out += pickle.BINPERSID
        return
    if not isinstance(value, Global | Call | Instance):
        raise TypeError(f"a value of type {type(value).__name__} cannot be stored")
    module, _, name = value.name.rpartition(".")
    out += pickle.GLOBAL + f"{module}\n{name}\n".encode()
    if isinstance(value, Call):
        _write(out, value.args)
        out += pickle.REDUCE
    elif isinstance(value, Instance):
        out += pickle.EMPTY_TUPLE + pickle.NEWOBJ
        if value.state is not None:
            _write(out, value.state)
            out += pickle.BUILD
