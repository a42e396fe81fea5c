"""Published model configurations, for `baftd plan --preset`.

Sources of the dimensions and of the parameter counts with which the tests compare them:

- gpt-*: Brown et al. 2020 (arXiv 2005.14165), tables 2.1 and D.1 (175B: 174,600 million parameters). Table 2.1 gives
  the 1.3B model 24 heads of size 128, which contradicts its width of 2048. Like its reimplementations, we use 16.
- llama-2-*: Touvron et al. 2023 (arXiv 2307.09288); llama-3-*: Grattafiori et al. 2024 (arXiv 2407.21783), table 3. The
  counts are those of the released weights.
- mixtral-8x7b: Jiang et al. 2024 (arXiv 2401.04088), table 1. The count is that of the released weights.
- pangu-alpha-*: Zeng et al. 2021 (arXiv 2104.12369) for the totals of 13.1 and 207.0 billion parameters. Widths and
  layer counts (40 and 64) come from MindSpore's model zoo. Only the totals show whether these counts include the final
  query layer: 13.1 billion matches 40 layers plus a query layer, and 207.0 billion matches 63 plus a query layer
  (206.9). MindSpore's `PanguAlpha_Model` builds `num_layers - 1` layers plus a query layer.
"""

from __future__ import annotations

import difflib
from typing import Any

from baftd.errors import UsageError
from baftd.tools.plan.transformer import TransformerShape

__all__ = ["PRESETS", "preset"]

_GPT: dict[str, Any] = {"vocab": 50257, "sequence": 2048}
_LLAMA: dict[str, Any] = {
    "gated": True,
    "bias": False,
    "norm_bias": False,
    "learned_positions": False,
    "tied": False,
}
_LLAMA_2: dict[str, Any] = {**_LLAMA, "vocab": 32000, "sequence": 4096}
_LLAMA_3: dict[str, Any] = {**_LLAMA, "vocab": 128256, "sequence": 8192, "kv_heads": 8}
_PANGU: dict[str, Any] = {"vocab": 40000, "sequence": 1024, "query_layer": True}

PRESETS = {
    "gpt-1.3b": TransformerShape(layers=24, hidden=2048, heads=16, **_GPT),
    "gpt-6.7b": TransformerShape(layers=32, hidden=4096, heads=32, **_GPT),
    "gpt-175b": TransformerShape(layers=96, hidden=12288, heads=96, **_GPT),
    "llama-2-7b": TransformerShape(layers=32, hidden=4096, heads=32, ffn=11008, **_LLAMA_2),
    "llama-2-13b": TransformerShape(layers=40, hidden=5120, heads=40, ffn=13824, **_LLAMA_2),
    "llama-2-70b": TransformerShape(layers=80, hidden=8192, heads=64, kv_heads=8, ffn=28672, **_LLAMA_2),
    "llama-3-8b": TransformerShape(layers=32, hidden=4096, heads=32, ffn=14336, **_LLAMA_3),
    "llama-3-70b": TransformerShape(layers=80, hidden=8192, heads=64, ffn=28672, **_LLAMA_3),
    "llama-3-405b": TransformerShape(layers=126, hidden=16384, heads=128, ffn=53248, **_LLAMA_3),
    "mixtral-8x7b": TransformerShape(
        layers=32, hidden=4096, heads=32, kv_heads=8, ffn=14336, experts=8, vocab=32000, sequence=32768, **_LLAMA
    ),
    "pangu-alpha-13b": TransformerShape(layers=40, hidden=5120, heads=40, **_PANGU),
    "pangu-alpha-200b": TransformerShape(layers=63, hidden=16384, heads=128, **_PANGU),
}
"""Model shapes by `--preset` name."""


def preset(name: str) -> TransformerShape:
    """Return the named model. Raise UsageError, suggesting the closest name, if it is unknown."""
    shape = PRESETS.get(name.lower())
    if shape is None:
        near = difflib.get_close_matches(name.lower(), PRESETS, n=1)
        hint = f"Did you mean {near[0]}?" if near else f"Available presets: {', '.join(PRESETS)}."
        raise UsageError(f"unknown preset {name!r}.", hint=hint)
    return shape
