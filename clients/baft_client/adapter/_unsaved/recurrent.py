"""Find a variable that a loop passes to its model and gets back from it, such as the hidden state of an RNN.

Only the source shows that such a value carries over from step to step, because each step replaces it.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping

from baft_client.adapter._unsaved.assignments import variable_of
from baft_client.adapter._unsaved.framework import has_state_dict
from baft_client.adapter._unsaved.graph import user_frames, visible_variables
from baft_client.adapter._unsaved.source import functions_and_loops, parse, resolve, text_of
from baft_client.policy import Finding, subject_of

__all__ = ["find_recurrent_state"]


def find_recurrent_state() -> Iterator[Finding]:
    """Yield a finding for each such variable of the innermost loop around the caller that nothing saves."""
    for frame in user_frames():
        functions, loops = functions_and_loops(frame)
        if not loops:
            continue
        loop = loops[-1]
        scope = functions[-1] if functions else parse(text_of(frame))
        for name in sorted(_fed_back(loop, visible_variables(frame))):
            if not (_is_replaced(name, loop) or _may_be_restored(name, scope)):
                yield Finding(
                    "unsaved_state",
                    subject_of(name),
                    f"the loop passes `{name}` from step to step through the model, but a restart resets it",
                    f"Keep it in a dict in extra, as in `state[{name!r}]`. If each epoch resets it, do that only "
                    "`if not ckpt.epoch_started`",
                )
        return


def _fed_back(loop: ast.stmt, variables: Mapping[str, object]) -> set[str]:
    """Return the variables that are both an argument and a result of a call of a stateful object."""
    found: set[str] = set()
    for node in ast.walk(loop):
        match node:
            case ast.Assign([target], ast.Call(callee, arguments, keywords)) if path := variable_of(callee):
                if has_state_dict(resolve(path, variables)[1]):
                    given = [*arguments, *(keyword.value for keyword in keywords)]
                    found |= _names(target, ast.Store) & set().union(*(_names(each, ast.Load) for each in given))
    return found


def _is_replaced(name: str, loop: ast.stmt) -> bool:
    """Return whether the loop also gives the variable a value that does not depend on its last one."""
    updates = [node for node in ast.walk(loop) if isinstance(node, ast.Assign) and name in _names(node.value, ast.Load)]
    updated = {id(node) for update in updates for node in ast.walk(update)}
    stores = (node for node in ast.walk(loop) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store))
    return any(store.id == name and id(store) not in updated for store in stores)


def _may_be_restored(name: str, scope: ast.AST) -> bool:
    """Return whether the script copies the variable to an object or a dict, or starts it from an item of a dict."""
    for node in ast.walk(scope):
        if isinstance(node, ast.Assign):
            target, is_read = node.targets[0], name in _names(node.value, ast.Load)
            is_copied = is_read and isinstance(target, ast.Subscript | ast.Attribute)
            is_start = not is_read and name in _names(target, ast.Store)
            if is_copied or (is_start and any(map(_reads_item, ast.walk(node.value)))):
                return True
    return False


def _reads_item(node: ast.AST) -> bool:
    match node:
        case ast.Subscript(slice=ast.Constant(str())) | ast.Attribute(attr="get" | "pop" | "load"):
            return True
    return False


def _names(tree: ast.AST, context: type[ast.expr_context]) -> set[str]:
    return {node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, context)}
