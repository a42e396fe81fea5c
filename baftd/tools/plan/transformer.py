"""Derive a transformer's parameter names, shapes and Megatron-LM sharding from its dimensions.

Names and shapes follow Megatron-Core (`decoder.layers.3.mlp.linear_fc1.weight`). Shapes are global and in elements.
`Parameter.cut` gives the tensor-parallel sharding. `megatron.py` assigns layers to pipeline stages.

With h = hidden, d = head_dim, q = heads, k = kv_heads and f = ffn (2f if gated), a layer has attention weights
(q + 2k)d x h and h x qd, feed-forward weights f x h and h x f, two norms, and biases if `bias` is set.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, fields
from math import prod
from typing import Literal, TypeAlias

from baftd.errors import UsageError

__all__ = ["MAX_LAYERS", "Cut", "Parameter", "Place", "TransformerShape"]

MAX_LAYERS = 10_000
"""Each layer adds dozens of tensors, so a mistyped layer count could otherwise exhaust memory."""

Cut: TypeAlias = Literal["none", "column", "row", "gated"]
"""The tensor-parallel sharding of a parameter.

"column" shards the outputs (a weight's second-to-last dimension, or a bias), and "row" the inputs (the last dimension).
"gated" shards the gate and value outputs separately, so each rank holds two ranges. "none" replicates the parameter.
"""
Place: TypeAlias = "Literal['first', 'last', 'ends'] | int"
"""Where a parameter belongs: the first stage, the last, both (a tied embedding), or the stage of a layer index."""


@dataclass(frozen=True)
class Parameter:
    """One parameter. With `expert`, dimension 0 indexes experts. With `vocabulary`, the sharded dimension is padded."""

    name: str
    shape: tuple[int, ...]
    place: Place
    cut: Cut = "none"
    expert: bool = False
    vocabulary: bool = False

    @property
    def elements(self) -> int:
        """Return the number of elements in the global tensor."""
        return prod(self.shape)

    @property
    def cut_dimension(self) -> int:
        """Return the dimension that tensor parallelism shards, or -1 for none."""
        matrix = len(self.shape) - self.expert
        if self.cut == "none":
            return -1
        if self.cut == "row":
            return len(self.shape) - 1
        return len(self.shape) - 2 if matrix == 2 else len(self.shape) - 1


@dataclass(frozen=True)
class TransformerShape:
    """The dimensions of a decoder-only transformer. Construction raises UsageError if they are invalid.

    Attributes:
        sequence: Number of learned position embeddings.
        kv_heads: Key-value heads. 0 means `heads`.
        ffn: Feed-forward width. 0 means 4 x hidden.
        head_dim: Size of one head. 0 means hidden / heads.
        experts: Experts per feed-forward layer, which then also has a router. 0 means a dense model.
        gated: Use SwiGLU, which has two input matrices.
        norm_bias: Use layer norm. Otherwise RMS norm is used.
        query_layer: Add a final layer with its own embedding (PanGu-alpha).
    """

    layers: int
    hidden: int
    heads: int
    vocab: int
    sequence: int
    kv_heads: int = 0
    ffn: int = 0
    head_dim: int = 0
    experts: int = 0
    gated: bool = False
    bias: bool = True
    norm_bias: bool = True
    learned_positions: bool = True
    tied: bool = True
    query_layer: bool = False

    def __post_init__(self) -> None:
        for item in fields(self):
            value = getattr(self, item.name)
            minimum = 0 if item.default == 0 else 1
            if not isinstance(value, bool) and not minimum <= value < 1 << 32:
                raise UsageError(f"{item.name} is {value}: expected an integer of at least {minimum}, below 2**32.")
        if self.layers > MAX_LAYERS:
            raise UsageError(f"layers is {self.layers}: the limit is {MAX_LAYERS}.")
        if not self.head_dim and self.hidden % self.heads:
            raise UsageError(
                f"hidden {self.hidden} does not divide into {self.heads} heads.", hint="Or specify the head size."
            )
        if self.heads % self.key_heads:
            raise UsageError(f"{self.heads} heads do not divide among {self.key_heads} key-value heads.")

    @property
    def key_heads(self) -> int:
        """Return the number of key-value heads."""
        return self.kv_heads or self.heads

    @property
    def head_size(self) -> int:
        """Return the size of one head."""
        return self.head_dim or self.hidden // self.heads

    @property
    def inner(self) -> int:
        """Return the feed-forward width."""
        return self.ffn or 4 * self.hidden

    @property
    def elements(self) -> int:
        """Return the parameter count, without padding."""
        return sum(parameter.elements for parameter in self.parameters())

    def parameters(self) -> Iterator[Parameter]:
        """Yield all parameters in model order: embedding, layers, head. A tied head is not yielded again."""
        tied: Place = "ends" if self.tied else "first"
        yield Parameter("embedding.word_embeddings.weight", (self.vocab, self.hidden), tied, "column", vocabulary=True)
        if self.learned_positions:
            yield Parameter("embedding.position_embeddings.weight", (self.sequence, self.hidden), "first")
        for layer in range(self.layers):
            yield from self._layer(f"decoder.layers.{layer}", layer)
        if self.query_layer:
            yield Parameter("decoder.query_embedding.weight", (self.sequence, self.hidden), "last")
            yield from self._layer("decoder.query_layer", "last")
        yield from self._norm("decoder.final_layernorm", "last")
        if not self.tied:
            yield Parameter("output_layer.weight", (self.vocab, self.hidden), "last", "column", vocabulary=True)

    def _layer(self, prefix: str, place: Place) -> Iterator[Parameter]:
        width = self.heads * self.head_size
        qkv = width + 2 * self.key_heads * self.head_size
        yield from self._norm(f"{prefix}.input_layernorm", place)
        yield from self._linear(f"{prefix}.self_attention.linear_qkv", (qkv, self.hidden), place, "column")
        yield from self._linear(f"{prefix}.self_attention.linear_proj", (self.hidden, width), place, "row")
        yield from self._norm(f"{prefix}.pre_mlp_layernorm", place)
        first = self.inner * (2 if self.gated else 1)
        cut: Cut = "gated" if self.gated else "column"
        if self.experts:
            yield Parameter(f"{prefix}.mlp.router.weight", (self.experts, self.hidden), place)
            shapes = ((self.experts, first, self.hidden), (self.experts, self.hidden, self.inner))
            yield Parameter(f"{prefix}.mlp.experts.linear_fc1.weight", shapes[0], place, cut, expert=True)
            yield Parameter(f"{prefix}.mlp.experts.linear_fc2.weight", shapes[1], place, "row", expert=True)
            return
        yield from self._linear(f"{prefix}.mlp.linear_fc1", (first, self.hidden), place, cut)
        yield from self._linear(f"{prefix}.mlp.linear_fc2", (self.hidden, self.inner), place, "row")

    def _linear(self, prefix: str, shape: tuple[int, int], place: Place, cut: Cut) -> Iterator[Parameter]:
        yield Parameter(f"{prefix}.weight", shape, place, cut)
        if self.bias:
            # A row-parallel layer adds its bias after the all-reduce, so the bias is replicated.
            yield Parameter(f"{prefix}.bias", shape[:1], place, "none" if cut == "row" else cut)

    def _norm(self, prefix: str, place: Place) -> Iterator[Parameter]:
        yield Parameter(f"{prefix}.weight", (self.hidden,), place)
        if self.norm_bias:
            yield Parameter(f"{prefix}.bias", (self.hidden,), place)
