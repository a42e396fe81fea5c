"""Record and restore the objects that appear at several places of a pytree, such as a tied `nnx.Param`.

Flattening a tree and building it again would give each place an object of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np

from baft_jax._leaves import VALUE_TYPES

__all__ = ["find_shared", "is_interchangeable", "is_still_tied", "share"]


def _name(path: Any) -> str:
    return str(jax.tree_util.keystr(path, simple=True, separator="."))


def find_shared(tree: object) -> dict[str, str]:
    """Return, for each path at which a node or an array appears again, the path of its first appearance."""
    seen: dict[int, tuple[str, object]] = {}  # holds the nodes, since flattening may create temporary ones
    shared = {}

    def is_repeated(path: Any, node: object) -> bool:
        if node is None or type(node) in VALUE_TYPES or isinstance(node, tuple | np.generic):
            return False
        if id(node) in seen:
            shared[_name(path)] = seen[id(node)][0]
            return True
        seen[id(node)] = _name(path), node
        return False

    jax.tree_util.tree_flatten_with_path(tree, is_repeated, is_leaf_takes_path=True)
    return shared


def share(tree: Any, shared: Mapping[str, str], can_share: Callable[[Any, Any], bool]) -> Any:
    """Return `tree` with the sharing that `find_shared` returned, for the pairs that `can_share` accepts."""
    built: dict[str, Any] = {}

    def build(path: tuple[Any, ...], node: Any) -> Any:
        first = shared.get(_name(path))
        if first in built and can_share(built[first], node):
            return built[first]
        children, structure = jax.tree_util.tree_flatten_with_path(node, lambda child: child is not node)
        if structure.num_nodes > 1:
            node = structure.unflatten([build((*path, *key), child) for key, child in children])
        built[_name(path)] = node
        return node

    return build((), tree) if shared else tree


def is_interchangeable(first: Any, second: Any) -> bool:
    """Return whether two trees have the same structure and shardings. Resharding may have separated them."""
    a, b = (
        (jax.tree.structure(tree), [getattr(leaf, "sharding", None) for leaf in jax.tree.leaves(tree)])
        for tree in (first, second)
    )
    return a == b


def is_still_tied(first: Any, second: Any) -> bool:
    """Guess whether training has kept two parts of the template tied, for a checkpoint that does not say."""
    if isinstance(first, jax.Array | dict | list) or not is_interchangeable(first, second):
        return False  # a step returns new ones
    return all(np.all(a == b) for a, b in zip(jax.tree.leaves(first), jax.tree.leaves(second), strict=True))
