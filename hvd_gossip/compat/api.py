"""What release 0c97a42 called the modules, names, arguments and attributes of the Python interface: old to new.

A place is written `module:attribute`, below `hvd_gossip`. Its entries take effect when that module calls
`aliases.keep_old_names`, so these tables import nothing. The package of graphs passes tables of its own.
"""

from __future__ import annotations

MODULES = {
    "comm.compress": "compression",
    "dispersion": "metrics.dispersion",
    "matrix_mixer": "mixing.matrix",
    # Pickles of release 502d5da name this module.
    "mixing.grouped": "mixing.matrix",
}

NAMES = {
    "algorithms:Local": "algorithms:LocalOptimizer",
    "dbench.ranking:Agreement": "dbench.ranking:Concordance",
    "dbench.ranking:agreement": "dbench.ranking:concordance",
    "dbench.statistics:Difference": "dbench.differences:GroupDifference",
    "dbench.statistics:differences": "dbench.differences:group_differences",
    "mixing:Buffers": "mixing.base:Buffers",
    "mixing:Mixer": "mixing.base:Mixer",
    "mixing:Traffic": "mixing.traffic:Traffic",
    "tasks:OWN": "tasks.user_task:SUFFIX",
    "tasks:require": "tasks:check_name",
    "train.config:DataConfig": "train.options:DataConfig",
    "train.config:RateConfig": "train.options:LRScheduleConfig",
}

FIELDS = {
    "algorithms:LocalOptimizer": {"step": "step_index", "rate": "learning_rates", "moments": "state_tensors"},
    "tasks:Metric": {"of": "per_sample"},
    "tasks:Recipe": {"rate": "lr"},
    "train:TrainConfig": {"allreduce": "allreduce_backend", "wire": "compression", "rate": "lr"},
}
"""Fields of dataclasses, which are both keywords and attributes."""

KEYWORDS = {
    **FIELDS,
    "compression:ErrorFeedback.load_state_dict": {"state": "state_dict"},
    "mixing.matrix:MatrixMixer": {"wire": "compression"},
    "sim:Simulator": {"wire": "compression"},
    "sim:Simulator.load_state_dict": {"saved": "state"},
    "sim:probe": {"rate": "lr"},
    "torch:DistributedOptimizer": {"allreduce": "allreduce_backend"},
    "torch:probe": {"rate": "lr"},
}

POSITIONS = {
    "TrainConfig": (
        8,
        int,
        "norms_every probe_every evaluate_every merge epochs n seed run device progress data optimizer lr",
    )
}
"""Arguments that have moved: the first such position, the type that only an old call has there, and the old order."""

FACTORIES = {"algorithms": "ALGORITHMS"}
"""Tables whose entries take the old options of spec strings as keywords."""

MIXERS = (
    "algorithms:average_state.DelegatingMixer",
    "mixing.matrix:ExactMeanMixer",
    "mixing.matrix:MatrixMixer",
    "sim:simulator.GroupedMixer",
    "torch:engine.mixer_builder.AllreduceMixer",
    "torch:engine.mixer_builder.NeighborMixer",
)
"""The mixers that a user's synchronous algorithm can be given."""
MIXER_METHODS = {"begin": "set_round", "mean": "allreduce_mean"}
OVERLAP_METHODS = {"settle": "bind", "arrived": "Work.wait_until", "forget": "Work.discard"}
"""Every mixer had these; they did nothing where no average could run in the background."""

ATTRIBUTES = {
    **FIELDS,
    **dict.fromkeys(MIXERS, MIXER_METHODS | OVERLAP_METHODS),
    "algorithms:Algorithm": {"gradient": "transform_gradient", "rounds": "round_of"},
    "algorithms:average_state.AverageState": {"of": "base"},
    "algorithms:dasgd.DaSGD": {"tau": "period", "d": "delay"},
    "algorithms:periodic.Periodic": {"h": "period", "of": "base", "due": "ends_period"},
    "algorithms:push_sum.PushSum": {"overlap": "stale"},
    "compression:Compressor": {"contraction": "is_contraction"},
    "compression:ErrorFeedback": {"state": "state_dict", "load": "load_state_dict"},
    "compression:sparse.SparseCompressor": {"count": "num_sent"},
    "dbench.ranking:Concordance": {"concordance": "w"},
    "mixing.matrix:Traffic": {"count_mean": "count_allreduce"},
    "sim:Simulator": {"round": "step_count", "method": "requested_algorithm"},
    "sim:Stack": {"state": "module_buffers", "values": "module_buffers_of", "put": "write_module_buffers"},
    "sim:gradients.Gradients": {"__call__": "compute"},
    "sim:optimizers.LocalOptimizers": {"rates": "learning_rates", "moments": "state_tensors"},
    "sim:random_streams.RandomStreams": {"of": "use"},
    "torch:engine.runner.OptimizerRunner": {
        "round": "step_count",
        "asked": "requested_algorithm",
        "interrupt": "cancel_pending",
    },
}
"""Attributes, properties and methods; a user's subclass may also define them under the old name."""

FUNCTIONS = {
    **{mixer: {"mean_of": "mixing.base:mean_scalar"} for mixer in MIXERS},
}
"""Methods that are functions now."""

FLAGS = {
    "algorithms:Algorithm": {
        "symmetric": "requirements.symmetric",
        "doubly_stochastic": "requirements.doubly_stochastic",
        "static": "requirements.static",
        "uses_gradient": "capabilities.uses_gradient",
        "mixes_first": "capabilities.overlaps_backward",
        "mixes_last": "capabilities.overlaps_forward",
        "between_ranks": "not capabilities.supports_groups",
        "rounds_wire": "capabilities.allows_compression",
        "brings_momentum": "capabilities.has_own_momentum",
        "skips": "capabilities.allows_local_steps",
        "averages_model": "capabilities.mixes_parameters",
    }
}
"""Boolean attributes that are fields of a frozen dataclass now."""
