"""Files of norms."""

import h5py
import numpy as np
import pytest

from hvd_gossip.metrics.dispersion import gini
from hvd_gossip.train import norms
from hvd_gossip.train.norms import Norms, dispersion, read, save


def made(epoch, names=("a", "b"), n=3):
    values = np.arange(2 * n * len(names), dtype=np.float32).reshape(2, n, len(names)) + epoch
    return Norms(names, np.full(2, epoch), 2 * epoch + np.arange(2), values, -values, values / 2)


def test_epochs_come_back_in_order_whatever_came_first(tmp_path):
    for epoch in (12, 2, 1):
        save(tmp_path / "norms", made(epoch))
    save(tmp_path / "norms", made(2))  # an epoch that is done again takes the place of the first try
    found = read(tmp_path / "norms")
    assert found.epochs.tolist() == [1, 1, 2, 2, 12, 12]
    np.testing.assert_array_equal(found.parameters, np.concatenate([made(e).parameters for e in (1, 2, 12)]))


def test_older_files_lack_the_norms_after_averaging(tmp_path):
    save(tmp_path / "norms", made(1))
    with h5py.File(tmp_path / "norms" / "epoch_00001.h5", "a") as file:
        del file["averaged"]
    found = read(tmp_path / "norms")
    np.testing.assert_array_equal(found.parameters, made(1).parameters)
    assert np.isnan(found.averaged).all() and found.averaged.shape == found.parameters.shape


def test_what_cannot_be_read_is_told(tmp_path):
    with pytest.raises(ValueError, match="The folder .* does not exist"):
        read(tmp_path / "norms")
    with pytest.raises(ValueError, match="contains no norms"):
        read(tmp_path)
    save(tmp_path / "norms", made(1))
    save(tmp_path / "norms", made(2, names=("a", "c")))
    with pytest.raises(ValueError, match="of different models"):
        read(tmp_path / "norms")
    path = tmp_path / "norms" / "epoch_00002.h5"
    path.write_bytes(path.read_bytes()[:100])
    with pytest.raises(ValueError, match="epoch_00002.h5 is damaged"):
        read(tmp_path / "norms")


def test_a_record_has_the_dispersion_before_and_after_averaging_and_by_layer():
    """The values after it are those before it, halved as a whole: only the index of dispersion has a unit."""
    norms = made(1, names=("a.weight", "a.bias", "b.weight"))
    record = dispersion(norms)
    before, after = record["dispersion"], record["dispersion_after_averaging"]
    assert after == pytest.approx({**before, "index_of_dispersion": before["index_of_dispersion"] / 2})
    coefficients = gini(norms.parameters[-1], 0)
    assert record["gini_by_layer"] == pytest.approx([coefficients[:2].mean(), coefficients[2]])
    assert dispersion(None) == {}


def test_a_model_may_have_any_number_of_tensors(tmp_path):
    names = tuple(f"experts.{i}.weight" for i in range(20_000))
    save(tmp_path, made(1, names))
    assert read(tmp_path).names == names


def test_the_norms_of_a_large_job_are_read_back_and_empty_steps_take_no_space(tmp_path):
    values = np.random.default_rng(0).random((5, 1008, 161), np.float32)
    averaged = values.copy()
    averaged[:-1] = np.nan
    saved = norms.Norms(tuple(map(str, range(161))), np.ones(5), np.arange(5), values, values, averaged)
    norms.save(tmp_path, saved)
    np.testing.assert_equal(tuple(norms.read(tmp_path)), tuple(saved))
    assert (tmp_path / "epoch_00001.h5").stat().st_size < 2.3 * values.nbytes
