"""Check each preset's parameter count against the published figure."""

from __future__ import annotations

import pytest

from baftd.errors import UsageError
from baftd.tools.plan.presets import PRESETS, preset
from baftd.tools.plan.transformer import Parameter, TransformerShape

PUBLISHED = {
    "gpt-1.3b": (1_320_000_000, 0.01),
    "gpt-6.7b": (6_660_000_000, 0.01),
    "gpt-175b": (174_600_000_000, 0.001),
    "llama-2-7b": (6_738_415_616, 0.0),
    "llama-2-13b": (13_015_864_320, 0.0),
    "llama-2-70b": (68_976_648_192, 0.0),
    "llama-3-8b": (8_030_261_248, 0.0),
    "llama-3-70b": (70_553_706_496, 0.0),
    "llama-3-405b": (405_853_388_800, 0.0),
    "mixtral-8x7b": (46_702_792_704, 0.0),
    "pangu-alpha-13b": (13_100_000_000, 0.005),
    "pangu-alpha-200b": (207_000_000_000, 0.001),
}
"""The published parameter count and the allowed relative difference from ours (0 for counts of released weights)."""


@pytest.mark.parametrize("name", PRESETS)
def test_counts_are_the_published_ones(name: str) -> None:
    published, exactness = PUBLISHED[name]
    assert abs(PRESETS[name].elements - published) <= exactness * published


def test_every_preset_has_a_published_count() -> None:
    assert set(PRESETS) == set(PUBLISHED)


def test_a_name_nearly_right_is_offered() -> None:
    with pytest.raises(UsageError, match="Did you mean gpt-175b"):
        preset("gpt3-175b")
    with pytest.raises(UsageError, match=r"Available presets: gpt-1\.3b, "):
        preset("zzz")
    assert preset("GPT-175B") is PRESETS["gpt-175b"]


def test_parameters_of_a_small_model() -> None:
    shape = TransformerShape(layers=1, hidden=8, heads=4, kv_heads=2, vocab=10, sequence=6)
    found = {parameter.name: parameter.shape for parameter in shape.parameters()}
    layer = "decoder.layers.0"
    assert found == {
        "embedding.word_embeddings.weight": (10, 8),
        "embedding.position_embeddings.weight": (6, 8),
        f"{layer}.input_layernorm.weight": (8,),
        f"{layer}.input_layernorm.bias": (8,),
        f"{layer}.self_attention.linear_qkv.weight": (16, 8),
        f"{layer}.self_attention.linear_qkv.bias": (16,),
        f"{layer}.self_attention.linear_proj.weight": (8, 8),
        f"{layer}.self_attention.linear_proj.bias": (8,),
        f"{layer}.pre_mlp_layernorm.weight": (8,),
        f"{layer}.pre_mlp_layernorm.bias": (8,),
        f"{layer}.mlp.linear_fc1.weight": (32, 8),
        f"{layer}.mlp.linear_fc1.bias": (32,),
        f"{layer}.mlp.linear_fc2.weight": (8, 32),
        f"{layer}.mlp.linear_fc2.bias": (8,),
        "decoder.final_layernorm.weight": (8,),
        "decoder.final_layernorm.bias": (8,),
    }


@pytest.mark.parametrize(
    ("parameter", "dimension"),
    [
        (Parameter("w", (8, 4), 0), -1),
        (Parameter("w", (8, 4), 0, "column"), 0),
        (Parameter("w", (8, 4), 0, "row"), 1),
        (Parameter("b", (8,), 0, "column"), 0),
        (Parameter("w", (3, 8, 4), 0, "gated", expert=True), 1),
        (Parameter("w", (3, 8, 4), 0, "row", expert=True), 2),
    ],
)
def test_which_dimension_is_cut(parameter: Parameter, dimension: int) -> None:
    assert parameter.cut_dimension == dimension


@pytest.mark.parametrize(
    ("numbers", "words"),
    [
        ({"layers": 0}, "layers is 0"),
        ({"hidden": 10, "heads": 3}, "hidden 10 does not divide into 3 heads"),
        ({"heads": 4, "kv_heads": 3}, "4 heads do not divide among 3 key-value heads"),
        ({"experts": -1}, "experts is -1"),
    ],
)
def test_numbers_that_make_no_transformer(numbers: dict[str, int], words: str) -> None:
    with pytest.raises(UsageError, match=words):
        TransformerShape(**{"layers": 1, "hidden": 8, "heads": 2, "vocab": 10, "sequence": 4, **numbers})
