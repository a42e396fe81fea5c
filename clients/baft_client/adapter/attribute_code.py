"""Read from a class's bytecode which attributes are its own, and which of them record that a set-up has run.

A value alone does not show whether `self.length` is state, or says that a table of that length has been built. If the
table is not saved, restoring the number would make the model skip building it. The conditions under which the methods
assign the table tell the two apart.
"""

from __future__ import annotations

import dis
import inspect
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from functools import cache
from itertools import pairwise
from types import CodeType, FunctionType
from typing import NamedTuple

from baft_client.introspect import nested_code, package_of

__all__ = ["DECLARATIONS", "METADATA", "Branch", "ClassCode", "class_code", "is_framework_class", "is_own_attribute"]

DECLARATIONS = "baft_state"
"""The attribute in which a class declares its caches."""
METADATA = frozenset({"shape", "size", "numel", "device", "dtype"})
"""The attributes of a tensor that do not depend on its elements."""

_FRAMEWORKS = frozenset({
    "accelerate", "apex", "baft_client", "baft_mindspore", "baft_torch", "bitsandbytes", "deepspeed", "fbgemm_gpu",
    "lightning", "lightning_fabric", "megatron", "mindformers", "mindspore", "peft", "pytorch_lightning", "torch",
    "torchao", "torchrec", "transformer_engine", "transformers",
})  # fmt: skip
"""Packages whose objects keep the progress of their process in attributes. Their integrations save the rest."""
_INJECTED = ("_", "ds_", "applied_pre_backward")
"""Prefixes of the attributes that frameworks add to other classes' modules."""
_DYNAMIC_ROPE = ("inv_freq", "max_seq_len_cached")
"""The attributes in which Transformers' rotary embeddings remember the longest sequence so far."""
_NOT_STEPS = frozenset({"__init__", "__setstate__", "_load_from_state_dict", "load_state_dict", "set_extra_state"})
_SIDE_EFFECT = re.compile(r"register_\w*hook|compile|eval|train")
"""Calls whose effect no checkpoint has."""
_STATEMENT_ENDS = ("STORE_", "DELETE_", "POP_TOP", "RETURN_", "RAISE_")
_ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_METHOD")
_BY_NAME = frozenset({"getattr", "hasattr", "setattr", "register_buffer"})
_MUTATORS = frozenset({"append", "extend", "add", "insert", "update", "setdefault"})
_ACCUMULATORS = frozenset({"add_", "sub_", "mul_", "div_", "lerp_", "addcmul_", "index_add_", "scatter_add_"})
_MOVES = frozenset({"to", "cuda", "type_as", "astype"})


class Branch(NamedTuple):
    """The code that depends on one condition, by the attribute names in it and in the methods that it calls."""

    tested: frozenset[str]
    used: frozenset[str]
    written: frozenset[str]
    owned: frozenset[str]
    """The written names that no other code writes, and that are not counters."""
    is_first_call: bool
    """Whether the condition has one name, and compares it with nothing but 0 or 1."""


@dataclass(eq=False)
class _Statement:
    """A statement or a condition, by the attribute names in it."""

    offset: int = 0
    read: set[str] = field(default_factory=set)
    written: set[str] = field(default_factory=set)
    updated: set[str] = field(default_factory=set)
    """The written names that get a new value as a whole, unlike a list that gains an item."""
    inputs: set[str] = field(default_factory=set)
    """The names on which it depends through local variables, or through an earlier part of the condition."""
    values: list[str] = field(default_factory=list)
    """The names that it reads for more than a tensor's metadata."""
    constants: set[object] = field(default_factory=set)
    end: int | None = None
    """For a condition, the offset at which the code no longer depends on it."""


def is_framework_class(kind: type) -> bool:
    """Return True for a class of PyTorch, MindSpore or a training framework."""
    return package_of(kind) in _FRAMEWORKS


@cache
def is_own_attribute(kind: type, name: str, value_type: type) -> bool:
    """Return True unless an attribute of an instance of `kind` belongs to a framework.

    Of those, scripts change rates such as a dropout's `p`. Leaving out the others also keeps a snapshot cheap.
    """
    if name == "__getstate__":  # baftd sets it while it has a hook on the module
        return False
    users = [base for base in kind.__mro__ if name in _names_in(base)]
    if not all(map(is_framework_class, users)):
        return True
    if name in _DYNAMIC_ROPE and "rope_type" in _names_in(kind):
        return True
    if name.startswith(_INJECTED):
        return False
    return not users or (value_type is float and name != "eps") or name == "track_running_stats"


@cache
def _names_in(kind: type) -> frozenset[str]:
    codes = [code for _, code in _methods(kind)]
    strings = (constant for code in codes for constant in code.co_consts if type(constant) is str)
    return frozenset(strings).union(*(code.co_names for code in codes), vars(kind))


def _methods(kind: type) -> Iterator[tuple[str, CodeType]]:
    """Yield the code of each method that a class defines, and of the functions inside it."""
    for name, member in list(vars(kind).items()):
        function = member.fget if type(member) is property else member
        if type(function) is FunctionType and isinstance(inner := inspect.unwrap(function), FunctionType):
            yield from ((name, code) for code in nested_code(inner.__code__))


@cache
def class_code(kind: type) -> ClassCode:
    """Return what the methods of a class do, apart from those of frameworks and those that construct or load it."""
    return ClassCode(kind)


class ClassCode:
    """The attribute names that a class reads and writes while it trains. Whose attributes they are is not known.

    Attributes:
        counters: The names that are assigned a value that is computed from their previous one.
        carried: The names whose value one call leaves for the next, as with an average or a recurrent state.
    """

    def __init__(self, kind: type) -> None:
        bases = [base for base in kind.__mro__ if not is_framework_class(base)]
        functions = [(name, _parse(code)) for base in bases for name, code in _methods(base)]
        self._methods: dict[str, list[_Statement]] = defaultdict(list)
        for name, statements in functions:
            self._methods[name] += statements
        set_up = self._called_by(_NOT_STEPS)
        steps = self._called_by([name for name, statements in self._methods.items() if set_up.isdisjoint(statements)])
        functions = [(name, statements) for name, statements in functions if not steps.isdisjoint(statements)]
        self._statements = [statement for _, statements in functions for statement in statements]
        self.read = _read_by(self._statements)
        self.written = _written_by(self._statements)
        self.counters = {name for each in self._statements for name in each.written.intersection(each.values)}
        self.carried = {name for _, statements in functions for name in _carried_by(statements)}
        self.branches = [
            self._branch(condition, [each for each in statements if condition.offset < each.offset < condition.end])
            for _, statements in functions
            for condition in statements
            if condition.end is not None
        ]
        self.tested = frozenset().union(*(branch.tested for branch in self.branches))

    def _called_by(self, names: Collection[str]) -> set[_Statement]:
        """Return the statements of the methods among `names`, and of all methods that those call."""
        methods = [name for name in names if name in self._methods]
        for method in methods:
            methods += (_read_by(self._methods[method]) & self._methods.keys()).difference(methods)
        return {statement for method in methods for statement in self._methods[method]}

    def _branch(self, condition: _Statement, body: list[_Statement]) -> Branch:
        tested = condition.read | condition.inputs
        inside = {*body, *self._called_by(_read_by(body))}
        written = _written_by(inside)
        outside = (statement for statement in self._statements if statement.written and statement not in inside)
        owned = written - _written_by(outside) - self.counters if written else written
        is_first_call = len(tested) == 1 and condition.constants <= {0, 1}
        return Branch(_read_by(self._called_by(tested)) | tested, _read_by(inside), written, owned, is_first_call)

    def writers(self, name: str) -> set[str]:
        """Return the methods that write a name themselves."""
        return {method for method, statements in self._methods.items() if name in _written_by(statements)}

    def set_up_with(self, changed: Collection[str], lost: Collection[str], builders: Collection[str]) -> set[str]:
        """Return the `changed` attributes that decide whether a set-up runs, or that only it writes.

        A set-up writes one of the `lost` attributes, calls one of the `builders`, or has a side effect and runs once.
        """
        # A restart repeats a set-up whose condition it writes itself, whatever the counters say.
        latched = [branch for branch in self.branches if (branch.tested & branch.written) - self.counters]
        repeated = {name for branch in latched for name in branch.written | (branch.used - self.written)}
        found: set[str] = set()
        for branch in self.branches:
            guards = branch.tested & self.written & {*changed, *lost}
            effects = {*branch.written.intersection(lost), *branch.used.intersection(builders)}
            if branch.is_first_call or branch in latched:
                effects.update(filter(_SIDE_EFFECT.fullmatch, branch.used))
            if guards and effects:
                found |= branch.owned | (guards - self.counters if effects <= repeated else guards)
        return found.intersection(changed)


def _read_by(statements: Iterable[_Statement]) -> frozenset[str]:
    return frozenset().union(*(statement.read for statement in statements))


def _written_by(statements: Iterable[_Statement]) -> frozenset[str]:
    return frozenset().union(*(statement.written for statement in statements))


def _carried_by(statements: Iterable[_Statement]) -> Iterator[str]:
    """Yield the names that a function uses before it updates them, other than to fill a cache that it found empty."""
    conditions: list[_Statement] = []
    used: set[str] = set()
    overwritten: set[str] = set()
    for statement in statements:
        conditions = [condition for condition in conditions if statement.offset < (condition.end or 0)]
        if statement.end is not None:
            conditions.append(statement)
            continue
        used.update(set(statement.values) - overwritten)
        for name in statement.updated:
            if name in statement.values:
                is_update = statement.read.isdisjoint(_MOVES)
            else:
                is_update = not any(name in condition.read | condition.inputs for condition in conditions)
            if name in used and is_update:
                yield name
            elif not conditions:
                overwritten.add(name)


def _parse(code: CodeType) -> list[_Statement]:
    """Split a function into statements and conditions."""
    instructions = list(dis.get_instructions(code))
    previous = {after.offset: before for before, after in pairwise(instructions)}
    variables: dict[str, set[str]] = defaultdict(set)  # the names from which each local variable was computed
    statements, current = [], _Statement()
    for instruction in instructions:
        operation, argument = instruction.opname, instruction.argval
        current.offset = instruction.offset
        names = argument if type(argument) is tuple else (argument,)
        if operation in _ATTRIBUTE_LOADS:
            _load_attribute(current, argument)
        elif operation == "LOAD_GLOBAL" and argument in _BY_NAME:
            current.read.add(argument)
        elif operation in ("LOAD_CONST", "LOAD_SMALL_INT") and type(argument) in (str, int):
            current.constants.add(argument)
            if type(argument) is str and not current.read.isdisjoint(_BY_NAME):
                is_write = not current.read.isdisjoint(("setattr", "register_buffer"))
                (current.written if is_write else current.read).add(argument)
        elif operation.startswith("LOAD_FAST"):
            current.inputs.update(*(variables[name] for name in names))
        elif "JUMP" in operation and "_IF_" in operation and argument > instruction.offset:
            current.end = _end_of_branch(previous[argument], argument, instructions[-1].offset + 1)
            statements.append(current)
            current = _Statement(inputs=current.read | current.inputs, constants=set(current.constants))
        elif operation.startswith(_STATEMENT_ENDS):
            if operation == "STORE_ATTR":
                current.written.add(argument)
                current.updated.add(argument)
            elif operation == "STORE_SUBSCR":
                current.written |= current.read
            elif operation.startswith("STORE_FAST"):
                variables[names[0]] = current.read | current.inputs
            statements.append(current)
            current = _Statement()
    return statements


def _load_attribute(statement: _Statement, name: str) -> None:
    is_mutator = name in _MUTATORS or (name.endswith("_") and not name.startswith("_"))
    if statement.values and is_mutator:
        statement.written.add(statement.values[-1])
    if statement.values and name in _ACCUMULATORS:
        statement.updated.add(statement.values[-1])
    statement.read.add(name)
    if name in METADATA:
        del statement.values[-1:]
    elif name != "data":
        statement.values.append(name)


def _end_of_branch(last: dis.Instruction, target: int, end_of_function: int) -> int:
    """Return where the code no longer depends on a jump to `target`, which skips the instructions up to `last`."""
    if last.opname == "JUMP_FORWARD":  # over the `else`
        return int(last.argval)
    return end_of_function if last.opname.startswith("RETURN_") else target
