"""The shortcuts of a step without a snapshot notice the same changes as reading through torch does."""

import pytest
import torch

from baft_torch._state.watch import make_flag_reader
from baft_torch._state.weight_samples import WeightSampler


def test_the_native_flags_follow_torch() -> None:
    pytest.importorskip("baft_client._engine")
    tensors = [torch.ones(2), torch.ones(2, requires_grad=True), torch.nn.Parameter(torch.ones(2))]
    read = make_flag_reader(tensors)
    for tensor in tensors * 2:
        tensor.requires_grad_(not tensor.requires_grad)
        assert list(read()) == [each.requires_grad for each in tensors]
    torch.utils.swap_tensors(*tensors[:2])
    assert list(read()) == [True, False, True]
    assert make_flag_reader([torch.ones(4)[:2]]) is None


@pytest.mark.parametrize("change", ["replaced", "narrowed", "freed", "released"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_samples_follow_a_weight_to_other_memory(change: str, dtype: torch.dtype) -> None:
    weight, sampler = torch.nn.Parameter(torch.randn(64, dtype=dtype)), WeightSampler()
    weights = [weight]
    sampler.take(weights)
    if change == "freed":
        weight.untyped_storage().resize_(0)
        assert not sampler.take(weights).differ(0, None)
        weight.untyped_storage().resize_(256)
        weight.data.normal_()
    elif change == "released":
        sampler.release()
    else:
        weight.data = torch.randn(64) if change == "replaced" else weight.data[:3]
    samples = sampler.take(weights)
    assert not samples.differ(0, None)
    weight.data.add_(1)
    assert samples.differ(0, None)
