"""Commands average gradients with the built-in optimizers that gossip has no rule for, as scripts do."""

import pytest
import yaml

from hvd_gossip.cli.main import main
from hvd_gossip.train import setup
from hvd_gossip.train.options import LRScheduleConfig, OptimizerConfig, TrainConfig
from hvd_gossip.train.records import log

RUN = "simulate -n 4 --model mlp --epochs 1 --steps_per_epoch 3 --lr.base 0.01 --optimizer.name adamax"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("name", "algorithm", "expected"),
    [
        ("adadelta", "auto", "mean"),
        ("adamax", "gossip:tolerance=0.03", "mean"),
        ("rprop", "gossip", "mean"),
        ("adamax", "adaptive_groups", "adaptive_groups"),
        ("adam", "auto", "adaptive_groups"),
        ("muon", "gossip", "adaptive_groups"),
    ],
)
def test_the_optimizer_decides_whether_a_run_gossips(name, algorithm, expected):
    optimizer = OptimizerConfig(name=name, weight_decay=0)
    config = TrainConfig(algorithm=algorithm, optimizer=optimizer, lr=LRScheduleConfig(base=0.01), overlap=True)
    chosen = setup.build(config, 4).config
    assert (chosen.algorithm, chosen.compression) == (expected, "none")


@pytest.mark.parametrize(("first", "stored"), [("auto", "mean"), ("adaptive_groups", "adaptive_groups")])
def test_a_run_continues_with_the_method_that_it_began_with(tmp_path, first, stored):
    main(f"{RUN} --run run --algorithm {first}".split())
    main(f"{RUN} --run run".split())
    assert yaml.safe_load((tmp_path / "run/config.yaml").read_text())["algorithm"] == stored


def test_the_result_is_that_of_the_exact_mean(tmp_path):
    main(f"{RUN} --run default".split())
    main(f"{RUN} --run exact --algorithm mean --compression none".split())
    default, exact = (log.read(tmp_path / name / "metrics.jsonl")[0]["loss"] for name in ("default", "exact"))
    assert default == exact
