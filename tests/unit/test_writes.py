"""The comparison with which a GPU searches for writes."""

import pytest
import torch

from hvd_gossip.mixing import writes
from hvd_gossip.utils import accelerator


@pytest.fixture(autouse=True)
def _as_on_a_gpu(monkeypatch):
    monkeypatch.setattr(accelerator, "is_on_device", lambda tensor: True)
    monkeypatch.setattr(writes, "COMPARED_WORDS", 4)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.complex128], ids=str)
@pytest.mark.parametrize(("start", "length"), [(0, 0), (0, 24), (0, 23), (1, 24)])
def test_a_change_of_any_bit_is_found_at_any_offset(dtype, start, length):
    a = torch.zeros(start + length, dtype=dtype)[start:]
    a[:1] = torch.nan
    assert writes.has_same_bits(a, a.clone())
    for place in range(length):
        b = a.clone()
        b[place] = -0.0
        assert not writes.has_same_bits(a, b)


def test_the_comparison_allocates_no_copy():
    a, b = torch.zeros(2, 1024)
    with torch.profiler.profile(record_shapes=True, acc_events=True) as profile:
        writes.has_same_bits(a, b)
    compared = [event.input_shapes[0] for event in profile.events() if event.name in ("aten::eq", "aten::equal")]
    assert compared == [[writes.COMPARED_WORDS]] * 128
