"""Look up Python names in the source of a checkout.

Nothing is imported, as when the API reference is built, so this works for any release and needs no framework.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

PACKAGE_ROOTS = ("", "clients", "adapters")
RECORD_BASES = {"NamedTuple", "Struct"}
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


@dataclass(frozen=True)
class Definition:
    """A module, or a statement that defines a name in `module`. An attribute's docstring is the next statement."""

    module: str
    node: ast.AST
    has_docstring: bool = False
    is_member: bool = False

    @property
    def is_class(self) -> bool:
        return isinstance(self.node, ast.ClassDef)

    @property
    def decorators(self) -> str:
        return " ".join(map(ast.unparse, getattr(self.node, "decorator_list", ())))

    @property
    def is_function(self) -> bool:
        is_property = "property" in self.decorators
        return isinstance(self.node, FUNCTIONS) and not is_property


@dataclass(frozen=True)
class Parameter:
    name: str
    default: str | None
    """None if the parameter is required."""
    is_positional: bool


def _statements(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements of a scope, including those under `if`, `try` and `with`."""
    for statement in body:
        yield statement
        if isinstance(statement, ast.If | ast.Try | ast.With):
            yield from _statements(statement.body + getattr(statement, "orelse", []))


def _is_string(statement: ast.stmt | None) -> bool:
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def _definitions(module: str, body: list[ast.stmt], prefix: str = "") -> dict[str, Definition]:
    """Return the names that a scope defines. With the prefix "self.", return the attributes that it assigns."""
    found = {}
    statements = list(_statements(body))
    for statement, following in zip(statements, [*statements[1:], None], strict=False):
        if isinstance(statement, (*FUNCTIONS, ast.ClassDef)) and not prefix:
            definition = Definition(module, statement, ast.get_docstring(statement) is not None)
            if not definition.decorators.endswith(".setter"):
                found[statement.name] = definition
        elif isinstance(statement, ast.Assign | ast.AnnAssign):
            targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
            for text in ", ".join(ast.unparse(target).strip("()") for target in targets).split(", "):
                if text.startswith(prefix) and (name := text.removeprefix(prefix)).isidentifier():
                    found.setdefault(name, Definition(module, statement, _is_string(following)))
    return found


class SourceTree:
    def __init__(self, root: Path) -> None:
        self.root = root
        self._modules: dict[str, Definition | None] = {}

    def module(self, name: str) -> Definition | None:
        if name not in self._modules:
            stem = name.replace(".", "/")
            files = (
                self.root / root / file for root in PACKAGE_ROOTS for file in (f"{stem}.py", f"{stem}/__init__.py")
            )
            file = next(filter(Path.is_file, files), None)
            self._modules[name] = Definition(name, ast.parse(file.read_bytes())) if file else None
        return self._modules[name]

    def exports(self, module: str) -> list[str]:
        return ast.literal_eval(self.find(f"{module}.__all__").node.value)

    def find(self, path: str) -> Definition | None:
        """Return the definition of a dotted path. In `attach().step`, the parentheses select the result's class."""
        package, *parts = path.split(".")
        found = self.module(package)
        for part in parts:
            if found is None:
                return None
            name = part.removesuffix("()")
            if isinstance(found.node, ast.Module):
                found = self._global(found.module, name) or self.module(f"{found.module}.{name}")
            else:
                found = self.members(found).get(name)
            if found and part != name:
                found = self.result_class(found)
        return found

    def _global(self, module: str, name: str) -> Definition | None:
        """Follow imports and aliases to the definition of a module's attribute."""
        body = self.module(module).node.body
        if definition := _definitions(module, body).get(name):
            value = getattr(definition.node, "value", None)
            original = self._global(module, value.id) if isinstance(value, ast.Name) else None
            return original or definition
        for statement in _statements(body):
            if isinstance(statement, ast.ImportFrom) and statement.module != module:
                for alias in statement.names:
                    if (alias.asname or alias.name) == name:
                        return self.find(f"{statement.module}.{alias.name}")
        return None

    def _class_named(self, module: str, expression: ast.expr | None) -> Definition | None:
        """Return the class that an annotation or a base refers to, if the project defines it."""
        if isinstance(expression, ast.Subscript):
            expression = expression.value
        found = self._global(module, expression.id) if isinstance(expression, ast.Name) else None
        return found if found and found.is_class else None

    def result_class(self, function: Definition) -> Definition | None:
        return self._class_named(function.module, getattr(function.node, "returns", None))

    def lineage(self, cls: Definition) -> list[Definition]:
        """Return the bases that the project defines, and the class. A later one overrides an earlier one."""
        bases = (self._class_named(cls.module, base) for base in reversed(cls.node.bases))
        return [*(ancestor for base in bases if base for ancestor in self.lineage(base)), cls]

    def members(self, cls: Definition) -> dict[str, Definition]:
        """Return the methods and the attributes of a class, including inherited ones and those that `__init__` sets."""
        if not cls.is_class:
            return {}
        found = {}
        for ancestor in self.lineage(cls):
            own = _definitions(ancestor.module, ancestor.node.body)
            if "__init__" in own:
                found |= _definitions(ancestor.module, own["__init__"].node.body, "self.")
            found |= own
        return {name: replace(member, is_member=True) for name, member in found.items()}

    def fields(self, cls: Definition) -> list[Parameter]:
        """Return the parameters of the constructor that a dataclass or a similar record generates."""
        found = {}
        for ancestor in self.lineage(cls):
            bases = set(map(ast.unparse, ancestor.node.bases))
            if "dataclass" not in ancestor.decorators and not bases & RECORD_BASES:
                continue
            for statement in ancestor.node.body:
                if not isinstance(statement, ast.AnnAssign) or "ClassVar" in ast.unparse(statement.annotation):
                    continue
                default = statement.value
                is_positional = "kw_only=True" not in ancestor.decorators
                if isinstance(default, ast.Call) and ast.unparse(default.func) == "field":
                    options = {option.arg: option.value for option in default.keywords}
                    if "init=False" in ast.unparse(default):
                        continue
                    is_positional &= "kw_only=True" not in ast.unparse(default)
                    default = options.get("default", default if "default_factory" in options else None)
                name = statement.target.id
                found[name] = Parameter(name, self._literal(ancestor.module, default), is_positional)
        return list(found.values())

    def signature(self, definition: Definition) -> dict[str, Any]:
        """Describe whether and how a definition is called."""
        if definition.is_class:
            constructor = self.members(definition).get("__init__")
            return self.signature(constructor) if constructor else _describe_call(self.fields(definition), [])
        if not definition.is_function:
            return {"callable": False}
        arguments = definition.node.args
        positional = arguments.posonlyargs + arguments.args
        defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults + arguments.kw_defaults
        parameters = [
            Parameter(argument.arg, self._literal(definition.module, default), argument in positional)
            for argument, default in zip(positional + arguments.kwonlyargs, defaults, strict=True)
        ]
        is_bound = definition.is_member and "staticmethod" not in definition.decorators
        variadic = [stars for stars, argument in (("*", arguments.vararg), ("**", arguments.kwarg)) if argument]
        return _describe_call(parameters[1:] if is_bound else parameters, variadic)

    def _literal(self, module: str, expression: ast.expr | None) -> str | None:
        """Return the repr of a constant, also of a named one, and "..." for any other expression."""
        if expression is None:
            return None
        if isinstance(expression, ast.Name) and (constant := self._global(module, expression.id)):
            expression = getattr(constant.node, "value", None)
        return repr(expression.value) if isinstance(expression, ast.Constant) else "..."


def _describe_call(parameters: list[Parameter], variadic: list[str]) -> dict[str, Any]:
    return {
        "callable": True,
        "positional": [parameter.name for parameter in parameters if parameter.is_positional],
        "required": [parameter.name for parameter in parameters if parameter.default is None],
        "optional": {parameter.name: parameter.default for parameter in parameters if parameter.default is not None},
        "variadic": variadic,
    }
