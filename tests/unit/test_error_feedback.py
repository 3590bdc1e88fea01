"""Error feedback: nothing is lost, and a resumed run continues exactly."""

from __future__ import annotations

import math

import pytest
import torch
from compressed_vectors import COMPRESSOR_SPECS, random_vector

from hvd_gossip.compression import ErrorFeedback


def send(feedback: ErrorFeedback, x: torch.Tensor, seed: int) -> torch.Tensor:
    """Return what a receiver decodes."""
    return feedback.compressor.decode(feedback.encode(x, seed), torch.empty_like(x), seed)


@pytest.mark.parametrize("dtype", [torch.float64, torch.complex128], ids=str)
@pytest.mark.parametrize("spec", COMPRESSOR_SPECS)
def test_sent_vectors_and_residual_sum_to_the_input(spec: str, dtype: torch.dtype) -> None:
    feedback, total, sent = ErrorFeedback(spec), torch.zeros(321, dtype=dtype), torch.zeros(321, dtype=dtype)
    for t in range(50):
        x = random_vector(321, t, dtype)
        total += x
        sent += send(feedback, x, t)
    assert feedback.residual is not None
    torch.testing.assert_close(sent + feedback.residual, total, rtol=0, atol=1e-12)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16], ids=str)
@pytest.mark.parametrize("spec", COMPRESSOR_SPECS)
def test_residual_of_16_bit_vectors_includes_rounding_errors(spec: str, dtype: torch.dtype) -> None:
    feedback, total, sent = ErrorFeedback(spec), torch.zeros(100).double(), torch.zeros(100).double()
    for t in range(50):
        x = random_vector(100, t, dtype)
        total += x
        sent += send(feedback, x, t)
    assert feedback.residual is not None
    assert feedback.residual.dtype == torch.float32
    torch.testing.assert_close(sent + feedback.residual, total, rtol=0, atol=1e-3)


def test_every_entry_is_sent_in_the_end() -> None:
    """After one vector and then zeros only, top-k sends one tenth of the entries in each of ten rounds."""
    feedback, x = ErrorFeedback("top_k:fraction=0.1"), random_vector(200, 5, torch.float64)
    sent = send(feedback, x, 0).clone()
    for t in range(9):
        sent += send(feedback, torch.zeros_like(x), t)
    assert torch.equal(sent, x)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("rounds", [100, 1000])
def test_mean_of_sent_vectors_converges(rounds: int) -> None:
    """For constant x, `||e|| <= sqrt(1 - delta)/(1 - sqrt(1 - delta)) ||x||`; the error of the mean is `||e||/T`."""
    feedback, x = ErrorFeedback("top_k:fraction=0.1"), random_vector(200, 5, torch.float64)
    sent = torch.zeros_like(x)
    for t in range(rounds):
        sent += send(feedback, x, t)
    rate = math.sqrt(1 - 0.1)
    assert float((sent / rounds - x).norm()) <= rate / (1 - rate) * float(x.norm()) / rounds + 1e-12


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_loaded_state_continues_exactly(dtype: torch.dtype) -> None:
    original, resumed = ErrorFeedback("sign"), ErrorFeedback("sign")
    assert original.state_dict() == {}
    resumed.load_state_dict({})
    original.encode(random_vector(50, 1, dtype), 0)
    resumed.load_state_dict(original.state_dict())
    for t in (1, 2):
        x = random_vector(50, t, dtype)
        assert torch.equal(original.encode(x, t), resumed.encode(x, t))
    assert original.residual is not resumed.residual
    assert torch.equal(original.state_dict()["residual"], resumed.state_dict()["residual"])


def test_saved_state_does_not_change() -> None:
    original, resumed = ErrorFeedback("sign"), ErrorFeedback("sign")
    original.encode(random_vector(50), 0)
    state = original.state_dict()
    residual = state["residual"].clone()
    resumed.load_state_dict(state)
    for feedback in (original, resumed):
        feedback.encode(random_vector(50, 1), 1)
        assert torch.equal(state["residual"], residual)


def test_invalid_arguments_raise() -> None:
    feedback = ErrorFeedback("sign")
    feedback.encode(random_vector(5), 0)
    with pytest.raises(ValueError, match="expected 5 entries .*, but got 6 entries of torch.float32"):
        feedback.encode(random_vector(6), 0)
    with pytest.raises(ValueError, match="expected 5 entries to match the residual in torch.float32, .* torch.float64"):
        feedback.encode(random_vector(5).double(), 0)
    with pytest.raises(ValueError, match="got keys"):
        feedback.load_state_dict({"memory": random_vector(5)})
    with pytest.raises(ValueError, match="requires a compressor that is a contraction"):
        ErrorFeedback("random_k:unbiased=true")


def test_an_error_leaves_the_residual_as_it_is() -> None:
    feedback = ErrorFeedback("sign")
    with pytest.raises(ValueError, match="got seed = -1"):
        feedback.encode(random_vector(5), -1)
    assert feedback.residual is None
    feedback.encode(random_vector(6), 0)
    residual = feedback.residual.clone()
    with pytest.raises(ValueError, match="got seed = -1"):
        feedback.encode(random_vector(6), -1)
    assert torch.equal(feedback.residual, residual)
