"""Run folders of earlier releases, as today's release would have stored them.

Migrations work on what has been read: opening a folder changes none of its files.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from hvd_gossip.migrations.spellings import current_option, current_spec

__all__ = [
    "ADDED_OPTIONS",
    "EARLIER_SCHEDULE",
    "PARSER_TYPES",
    "UNFITTED_ADA",
    "Conventions",
    "continued_options",
    "conventions_of",
    "counts_whole_models",
    "current_manifest",
    "current_options",
    "current_record",
    "current_state",
    "earlier_gossip_folder",
    "earlier_recipe",
    "has_fallen_back",
    "is_adaptive_groups",
    "lacks_frozen_parameters",
    "stored_options",
]

Values = dict[str, Any]

ADDED_OPTIONS: Values = {
    "fit_recipe": False,
    "recipe_version": 1,
    "evaluate": "all",
    "checkpoint_gap": 0.0,
    "precision": "fp32",
    "channels_last": False,
    "compile": False,
    "optimizer.clip_norm": 0.0,
    "lr.warmup_from": "base",
    "lr.decay": "cosine",
    "data.accumulation": 1,
    "steps_per_epoch": 0,
}
"""The values that options had in effect before they existed, where that is not today's default."""
EARLIER_SCHEDULE: Values = {"scaling": "linear", "warmup_from": "base"}
"""The defaults of the learning rate schedule up to `recipe_version` 2."""
EMPTY_OPTIONS: Values = {"lr.decay": "none", "lr.scaling": "linear", "optimizer.name": "sgd"}
"""What options did that were stored without a value, where that is not what their default does."""
FIRST_RECIPE_FIELDS = ("epochs", "batch_size", "lr", "weight_decay", "warmup_epochs", "max_lr", "optimizer")
UNFITTED_ADA = "ada:k_min=2"
"""What a stored graph "ada" means: it thins out over 100 epochs. Later runs store the options that fit their length."""
SPECS = {"algorithm": "algorithm", "graph": "graph", "clock.link": "link"}
"""The options of a run that hold spec strings, and what these describe."""
ADAPTIVE_GROUPS = "adaptive_groups"
"""What gossip without a graph was up to 0.7.0. Its replicas averaged their parameters, in groups or in a few bits."""
RECORD_ENTRIES = {"rate": "lr"}
PARSER_TYPES: list[Any] = [
    (float, "jsonargparse.typing.NonNegativeFloat"),
    (float, "jsonargparse.typing.PositiveFloat"),
    (int, "jsonargparse.typing.NonNegativeInt"),
    (int, "jsonargparse.typing.PositiveInt"),
]
"""Numbers that checkpoints hold under the name of a type of the parser, for `torch.serialization.safe_globals`."""


def current_options(options: Mapping[str, Any]) -> Values:
    """Return dotted names and values of options of a run in today's spelling."""
    values = {current_option("run", name): value for name, value in options.items()}
    for name, kind in SPECS.items():
        if isinstance(values.get(name), str):
            values[name] = current_spec(kind, values[name])
        elif isinstance(values.get(name), list):
            values[name] = [current_spec(kind, text) for text in values[name]]
    return values


def stored_options(options: Mapping[str, Any], defaults: Mapping[str, Any]) -> Values:
    """Return the options with which today's release trains what a stored run has trained.

    Args:
        options: dotted names and values, as they were stored.
        defaults: those of today.
    """
    values = current_options(options)
    if values.get("optimizer.name", "sgd") != "sgd":
        # It was stored without any effect, and is refused now.
        values.pop("optimizer.momentum", None)
    if values.get("graph") == "ada":
        values["graph"] = UNFITTED_ADA
    empty = {name: EMPTY_OPTIONS.get(name, defaults.get(name)) for name, value in values.items() if value is None}
    return {**defaults, **ADDED_OPTIONS, **values, **empty}


def is_adaptive_groups(spec: object) -> bool:
    """Return whether a stored algorithm is the gossip of releases up to 0.7.0."""
    return str(spec).partition(":")[0].strip() == ADAPTIVE_GROUPS


def continued_options(stored: Mapping[str, Any], given: Mapping[str, Any]) -> Values:
    """Return the options with which a stored run continues. Today's gossip takes over from adaptive groups."""
    if not is_adaptive_groups(stored.get("algorithm")) or str(given.get("algorithm")).partition(":")[0] != "gossip":
        return dict(stored)
    names = ("algorithm", "compression", "edges and weights")
    kept = {name: value for name, value in stored.items() if name not in names}
    return kept | {name: given[name] for name in names if name in given}


def earlier_gossip_folder(folder: Path, task: str) -> Path:
    """Return the default folder that a run of gossip had up to 0.7.0. Its name began with the task."""
    start = re.sub(r"[^\w.-]", "_", task)
    return folder.with_name(folder.name.replace(f"{start}-gossip", f"{start}-{ADAPTIVE_GROUPS}", 1))


def has_fallen_back(stored: Mapping[str, Any]) -> bool:
    """Return whether a run has stored the mean because gossip had no rule for its optimizer, as up to 0.7.0."""
    return stored.get("algorithm") == "mean" and stored["optimizer"]["name"] in ("adadelta", "adamax", "rprop")


class Conventions(NamedTuple):
    """Settings that no option of a run controls, and that a stored run keeps. The defaults are those of a new run.

    Attributes:
        reads_text_verbatim: whether all files of a text folder are joined, without formats or splits.
        seeds_user_code: whether all generators are seeded for a task file's models and samples.
        fits_metric: whether the loss replaces the default metric of a model that is no classifier.
        expects_conditional_layers: whether batches and simulated optimizers allow for layers that do not always run.
        keeps_16_bits: whether the model of a task file is trained in the dtypes that its constructor has chosen.
        rules: 4 since release 0.9.0, 3 in 0.8.0, 2 during its development, and 1 before. The properties say what
            depends on it.
    """

    reads_text_verbatim: bool = False
    seeds_user_code: bool = True
    fits_metric: bool = True
    expects_conditional_layers: bool = True
    keeps_16_bits: bool = False
    rules: int = 4

    @property
    def trains_in_float32(self) -> bool:
        """Whether trained 16-bit parameters become float32. The releases without seeds are older than that rule."""
        return self.seeds_user_code and not self.keeps_16_bits

    @property
    def weighs_labels(self) -> bool:
        """Whether all labels of a step have the same weight, instead of all replicas."""
        return self.rules >= 2

    @property
    def validates_plateaus(self) -> bool:
        """Whether `ReduceLROnPlateau` follows only finite scores of validation data."""
        return self.rules >= 2

    @property
    def widens_only_if_needed(self) -> bool:
        """Whether frozen 16-bit weights are tried with the run's autocast before they are converted to float32."""
        return self.rules >= 2

    @property
    def checks_recipes(self) -> bool:
        """Whether metrics of whole batches, schedules that end early, and state that cannot be saved are refused."""
        return self.rules >= 2

    @property
    def fills_skewed_batches(self) -> bool:
        """Whether each non-IID shard gives a full batch in every step, instead of waiting for the largest one."""
        return self.rules >= 3

    @property
    def counts_blocking_steps(self) -> bool:
        """Whether the blocking steps of gossip divide by their exact count of labels, instead of an estimate."""
        return self.rules >= 4


def conventions_of(about: Mapping[str, Any]) -> Conventions:
    """Return the conventions of a stored run, given the entries of its about.json."""
    conventions = Conventions(reads_text_verbatim="digest" not in about["task"], rules=about.get("rules", 1))
    # The entry came with the release that converts 16-bit parameters.
    conventions = conventions._replace(keeps_16_bits="epoch_samples" not in about)
    if "files" in about["task"]:
        return conventions
    # Releases up to 0.5.0 recorded no checksums of task files.
    return conventions._replace(seeds_user_code=False, fits_metric=False, expects_conditional_layers=False)


def earlier_recipe(recipe: Mapping[str, Any], version: int | None) -> Values:
    """Return the fields that a recipe had in version 1 or 2."""
    if version == 2:
        return {**recipe, "by_model": {}}
    values = {name: recipe[name] for name in FIRST_RECIPE_FIELDS}
    if recipe["max_global_batch"] is not None:
        # The large tasks got both limits together.
        values["max_lr"] = None
    return values


def counts_whole_models(about: Mapping[str, Any]) -> bool:
    """Return whether a run counted one model for each neighbor on dense lattices, as releases up to 0.5.0 did."""
    return bool(re.match(r"0\.[0-5]\.", str(about.get("versions", {}).get("hvd_gossip"))))


def current_record(record: Values) -> Values:
    """Return the record of an epoch with today's names."""
    # Beside the new name, the old one is that of a user's metric.
    names = {old: new for old, new in RECORD_ENTRIES.items() if new not in record and old != record.get("metric")}
    return {names.get(name, name): value for name, value in record.items()}


def manifest_after_1(manifest: Values) -> Values:
    """Format 1 has checkpoints at the ends of epochs only, and marks simulations only."""
    config = {"simulated": False, **manifest["config"]}
    graph = str(config.get("graph"))
    if "file:" not in graph or graph.startswith("periodic"):
        # Fingerprints of some graphs were taken in another way; without a file, spec string and seed tell the same.
        config.pop("edges and weights", None)
    return {**manifest, "step": 0, "config": config}


def state_after_1(state: Values) -> Values:
    """Format 1 has the replicas beside the schedules, and nothing of an epoch that is under way."""
    replicas = {name: value for name, value in state.items() if name not in ("scheduler", "graph")}
    return {
        "replicas": {**replicas, "losses": [], "norms": {"steps": [], "records": []}},
        "lr_scheduler": state["scheduler"],
        "schedule": state["graph"],
        "current": {"traffic": {}},
    }


def unchanged(values: Values) -> Values:
    """Format 2 lacks the names of parameters, changed attributes, and a simulation's frozen parameters.

    These cannot be derived from the file, so they stay empty.
    """
    return values


def added_entries(replicas: Mapping[str, Any]) -> Values:
    """Return the entries of a rank or a simulation that formats 1 to 3 may lack."""
    if "model" in replicas:
        return {"parameters": {}, "shapes": {}, "attributes": {}, "scaler": {}, "prefetched": []}
    return {"deaths": None, "numbers": list(range(len(replicas["augmentation"])))}


def state_after_3(state: Values) -> Values:
    """Format 3 may lack the optimizer's layout and the first loss, and holds less of an epoch that is under way.

    The layout then has no class and no groups to compare, and the optimizers of a simulation count as stacked.
    """
    current = state["current"]
    if steps := current.get("step"):
        current = {**current, "steps_taken": steps, "traffic": {**current["traffic"], "inter_node_bytes": math.nan}}
    replicas = added_entries(state["replicas"]) | state["replicas"]
    return {"optimizer_layout": [[], [], True], "first_loss": None, **state, "replicas": replicas, "current": current}


def state_after_4(state: Values) -> Values:
    """Format 4 has a tensor for the loss of each step, which is NaN for a batch without labels.

    It lacks the hyperparameters with which the optimizer was built, so there are none to compare.
    """
    # The help of the command line imports this module, but must not import torch.
    import torch

    def stacked(losses: list[torch.Tensor]) -> Values:
        values = torch.stack(losses) if losses else torch.empty(0)
        return {"values": values, "densities": (~values.isnan()).float()}

    replicas = dict(state["replicas"])
    if "events" in replicas:
        # Asynchronous replicas have a list each, and all of them may be in the middle of a step.
        n = len(replicas["augmentation"])
        replicas["losses"] = list(map(stacked, replicas["losses"] or [[]] * n))
        replicas["begun"] = [(1.0, 1.0)] * n
    else:
        replicas["losses"] = stacked(replicas["losses"])
    return {**state, "replicas": replicas, "optimizer_settings": {}}


class Migration(NamedTuple):
    """What makes the manifest of a checkpoint, and the state of each process, those of the next format."""

    manifest: Callable[[Values], Values]
    state: Callable[[Values], Values]


MIGRATIONS = (
    Migration(manifest_after_1, state_after_1),
    Migration(unchanged, unchanged),
    Migration(unchanged, state_after_3),
    Migration(unchanged, state_after_4),
)
"""From format 1 to format 2, and so on."""


def current_manifest(manifest: Values) -> Values:
    """Return a manifest with today's entries; its format stays that of the files."""
    for migration in MIGRATIONS[manifest["format"] - 1 :]:
        manifest = migration.manifest(manifest)
    return manifest


def lacks_frozen_parameters(manifest: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint is from the time when a simulation did not save its frozen parameters."""
    return bool(manifest["format"] < 3)


def current_state(state: Values, version: int) -> Values:
    """Return what a process has saved in a checkpoint of some format, in today's format."""
    for migration in MIGRATIONS[version - 1 :]:
        state = migration.state(state)
    return state
