"""The parsers of the command line, one for each subcommand.

Help must appear at once, so this module imports neither torch nor MPI, and the table of graphs only where it is shown.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from typing import Any

from jsonargparse import ActionConfigFile, set_parsing_settings
from jsonargparse.typing import NonNegativeFloat, NonNegativeInt, PositiveFloat, PositiveInt

import hvd_gossip
from hvd_gossip.bench.options import BenchConfig
from hvd_gossip.cli.job_script import SCHEDULERS
from hvd_gossip.cli.launch import LAUNCHERS, RANK_COMMANDS
from hvd_gossip.dbench import papers
from hvd_gossip.migrations.runs import current_options
from hvd_gossip.migrations.spellings import current_option
from hvd_gossip.train.options import ClockConfig, TrainConfig
from hvd_gossip.utils.limits import Replicas
from hvd_gossip.utils.options import Parser, option_types
from hvd_gossip.utils.plotting import FORMATS

__all__ = ["SUBCOMMANDS", "config_first", "make_parser"]


def make_parser(command: str | None = None) -> Parser:
    """Return the parser of `hvd-gossip` with all subcommands.

    Args:
        command: the subcommand that is parsed; the others then have names and help, but no options (default: all have).
    """
    # No option is a class: a class path in a YAML file would only import, or even call, what the file names.
    set_parsing_settings(
        docstring_parse_attribute_docstrings=True, import_path_denylist=["*"], instantiate_subclass_spec_in_any=False
    )
    parser = Parser(
        prog="hvd-gossip",
        # Finding the version may start git, and --version cannot follow a subcommand.
        version=None if command in SUBCOMMANDS else hvd_gossip.__version__,
        description="Data-parallel PyTorch training on MPI machines, with 4-bit mean gradients or gossip.",
    )
    subcommands = parser.add_subcommands(required=True, dest="command")
    for name, (build, text) in SUBCOMMANDS.items():
        parser.commands[name] = build() if command in (None, name) else Parser()
        subcommands.add_subcommand(name, parser.commands[name], help=text)
    return parser


def train_parser() -> Parser:
    """Return the parser of `train`."""
    parser = Parser(
        description="Train a model on all ranks of an MPI job, for example: mpirun -n 4 hvd-gossip train --graph "
        "ring. Command-line options override those in the --config file.",
    )
    add_config_option(parser)
    parser.add_dataclass(TrainConfig)
    return parser


def launch_parser() -> Parser:
    """Return the parser of `launch`."""
    parser = Parser(
        description="Start a job with the scheduler's launcher, for example: hvd-gossip launch -n 8 train --graph "
        "ring. Uses srun under Slurm, jsrun under LSF on IBM machines, flux under Flux, and mpirun otherwise.",
    )
    parser.add_option("--dry_run", action="store_true", help="print the command without running it")
    parser.add_option(
        "-n",
        "--n",
        "-np",
        "--num-proc",
        type=Replicas | None,
        help="number of ranks (default: all slots); an elastic job waits for so many slots before it starts",
    )
    parser.add_option("--ranks_per_node", type=Replicas | None, help="number of ranks per node")
    parser.add_option("--cores_per_rank", type=PositiveInt | None, help="number of cores per rank")
    parser.add_option(
        "--gpus_per_rank",
        type=NonNegativeInt | None,
        help="number of GPUs per rank; a rank sees all GPUs of its node "
        "(with jsrun, only if --ranks_per_node divides n). mpirun assigns no GPUs, so the job only checks their number",
    )
    parser.add_option("--launcher", choices=tuple(LAUNCHERS), help="override the detected launcher")
    parser.add_option("--hostfile", type=str | None, help="host file for mpirun, with lines such as host1 slots=4")
    parser.add_option(
        "--max_restarts",
        type=NonNegativeInt,
        default=0,
        help="maximum number of restarts on the remaining hosts after a rank or host fails; train resumes from its "
        "last checkpoint",
    )
    add_elastic_options(parser)
    parser.add_option(
        "program",
        nargs=argparse.REMAINDER,
        help=f"{', '.join(RANK_COMMANDS)}, or any other program, with its arguments; put launch options first",
    )
    return parser


def add_elastic_options(parser: Parser) -> None:
    """Add the options of an elastic job, in Horovod's spelling and in that of the other options."""

    def add(*flags: str, kind: Any, text: str) -> None:
        spellings = [*flags, flags[0][:2] + flags[0][2:].replace("-", "_")]
        parser.add_option(*spellings, type=kind | None, help=text)

    add("--min-np", "--min-num-proc", kind=Replicas, text="elastic: with fewer slots, the job waits (default: -n)")
    add("--max-np", "--max-num-proc", kind=Replicas, text="elastic: largest number of ranks (default: all slots)")
    add("--host-discovery-script", kind=str, text="elastic: command that prints a line HOST:SLOTS for each usable host")
    add("--slots-per-host", "--slots", kind=Replicas, text="elastic: slots of a host that is listed without them")
    add("--reset-limit", kind=NonNegativeInt, text="elastic: largest number of restarts (default: no limit)")
    add("--elastic-timeout", kind=PositiveFloat, text="elastic: seconds to wait for enough slots (default: 600)")
    add("--commit-folder", kind=str, text="elastic: shared folder that also keeps the last commit, and resumes from it")
    parser.add_option(
        "--blacklist-cooldown-range",
        "--blacklist_cooldown_range",
        type=PositiveFloat,
        nargs=2,
        metavar="SECONDS",
        help="elastic: least and most seconds after which a failed host is used again (default: never)",
    )


def job_parser() -> Parser:
    """Return the parser of `job`."""
    parser = Parser(
        description="Print a job script for this installation or container, for example: hvd-gossip job slurm_srun "
        "python train.py > job.sh. Edit the settings at its top.",
    )
    parser.add_option("scheduler", choices=SCHEDULERS, help="batch system and launcher; mpirun needs no batch system")
    parser.add_option(
        "program", nargs=argparse.REMAINDER, help="what the job runs, with its arguments (default: hvd-gossip train)"
    )
    return parser


def simulate_parser() -> Parser:
    """Return the parser of `simulate`."""
    parser = Parser(
        description="Train n replicas in one process, without MPI. Each replica uses the same data, model, graph and "
        "algorithm as a rank of train with the same options. The clock options set the simulated computation and "
        "communication times. Here overlap affects these times, and lets gossip delay averages if the "
        "clock has several nodes. group_size must be a number.",
    )
    add_config_option(parser)
    parser.add_option("-n", "--n", type=Replicas | None, help="number of replicas (required)")
    parser.add_dataclass(TrainConfig)
    return parser


def export_parser() -> Parser:
    """Return the parser of `export`."""
    parser = Parser(
        description="Write the averaged model of a stored run, finished or not, as a state_dict. This needs only one "
        "process. It runs the task to recompute BatchNorm statistics and the score, as the end of a run does.",
    )
    parser.add_option("run", type=str, help="run folder")
    parser.add_option("--out", type=str | None, help="file to write (default: in the run folder)")
    parser.add_option("--task", type=str | None, help="the run's task file, if it has moved")
    parser.add_option("--data.folder", type=str | None, help="the run's data folder, if it has moved")
    return parser


def graph_parser() -> Parser:
    """Return the parser of `graph`."""
    from hvd_gossip.graphs import RULES
    from hvd_gossip.graphs.registry import help_text

    parser = Parser(
        description="Show the degree, spectral gap, rounds to consensus and communication cost of graphs "
        "(topologies). A time-varying graph is measured over its period, or over 32 rounds. Edges are directed, so a "
        f"two-way edge counts twice. Available graphs and their options: {help_text()}. Write options as "
        "NAME:option=value,…; those shown with =… are required. Every graph accepts weights=RULE. file:PATH reads an "
        "edge list with one SOURCE DESTINATION [WEIGHT] per line; its edges are two-way unless directed=true.",
    )
    parser.add_option("graphs", nargs="+", type=str, help="graphs to show, for example ring torus base_k:k=2")
    parser.add_option("--round", type=NonNegativeInt | None, help="measure only this round's graph")
    parser.add_option("--epoch", type=NonNegativeInt, default=0, help="epoch, for graphs that depend on it")
    parser.add_option("--seed", type=NonNegativeInt, default=0, help="seed of random graphs")
    parser.add_option("--weights", type=str | None, help=f"mixing weight rule: {', '.join(RULES)}")
    parser.add_option(
        "--plot",
        type=str | None,
        help="save a drawing of the graph to this file; for several graphs, plot how fast they reach consensus",
    )
    add_graph_options(parser)
    return parser


def recommend_parser() -> Parser:
    """Return the parser of `recommend`."""
    from hvd_gossip.graphs.analysis.methods import MEMORY_BANDWIDTH
    from hvd_gossip.graphs.analysis.recommend import MAX_STEPS

    parser = Parser(
        description="Rank methods by their estimated time to the accuracy of allreduce. The 4-bit mean or gossip comes "
        "first unless another method is clearly faster. A second table ranks fixed graphs by their time per step; "
        "those that need more than --max_steps steps to reach consensus are listed last. Given the results of an "
        "experiment, rank its implementations by their measured steps instead. The default links are assumptions, "
        "not measurements: NVLink of 300 GB/s within a node (20 GB/s for an experiment's results) and a 100 Gb/s "
        "network.",
    )
    parser.add_option("graphs", nargs="*", type=str, default=[], help="graphs to rank (default: all that support n)")
    parser.add_option(
        "--runs",
        type=str | None,
        help="a run folder that provides defaults for the compute time, model size and number of replicas, or the "
        "folder of an experiment with several implementations",
    )
    add_target_option(parser)
    parser.add_option("--ranks_per_node", type=PositiveInt | None, help="replicas per node (default: 1)")
    parser.add_option("--slowdown", type=PositiveFloat | None, help="slowdown factor of one straggler")
    parser.add_option(
        "--compute",
        type=NonNegativeFloat | None,
        help="compute time per step in seconds, which communication can overlap with (default: 0)",
    )
    parser.add_option(
        "--memory_bandwidth",
        type=PositiveFloat,
        default=MEMORY_BANDWIDTH,
        help="bytes per second that the kernels of few-bit methods read and write on a device",
    )
    parser.add_option(
        "--max_steps", type=PositiveFloat, default=MAX_STEPS, help="maximum acceptable number of steps to consensus"
    )
    parser.add_option(
        "--link",
        type=str,
        action="append",
        default=[],
        help="the network's bandwidth, such as 1Gbit; or "
        "intra_node:… or inter_node:… with latency (s), bandwidth (bytes/s in each direction; per rank within a "
        "node, shared by a node's ranks between nodes) and overhead (s per message), for example "
        "inter_node:latency=1.5e-6,bandwidth=25e9; can be passed once for each link",
    )
    parser.add_option("--seed", type=NonNegativeInt, default=0, help="seed of random graphs")
    parser.add_option("--plot", type=str | None, help="write a bar chart of the times to this file")
    add_graph_options(parser, parameters=None)
    return parser


def add_graph_options(parser: Parser, parameters: float | None = 25.6e6) -> None:
    """Add the options that `graph` and `recommend` share."""
    parser.add_option("--json", action="store_true", help="print JSON instead of a table")
    parser.add_option("-n", "--n", type=int | None, help="number of replicas (required)")
    parser.add_option(
        "--parameters",
        type=PositiveFloat if parameters else PositiveFloat | None,
        default=parameters,
        help="number of model parameters, such as 124M (default: the size of ResNet50)",
    )
    parser.add_option("--bytes_per_parameter", type=PositiveFloat, default=4.0, help="bytes sent per parameter")
    parser.add_option(
        "--epsilon",
        type=PositiveFloat,
        default=1e-3,
        help="fraction of the initial disagreement that counts as consensus",
    )


def dbench_parser() -> Parser:
    """Return the parser of `dbench`."""
    parser = Parser(
        description="Run an experiment over every combination of implementations, scales, seeds and learning rates. "
        "Finished runs are skipped and interrupted runs are resumed. Start it without mpirun, because the experiment "
        "file specifies how to launch each run.",
    )
    parser.add_option(
        "experiment",
        type=str,
        help=f"experiment file in YAML (see docs/dbench.rst), or a bundled experiment: {', '.join(papers.FILES)}",
    )
    parser.add_option(
        "--scales",
        nargs="+",
        action="extend",
        help="run only these scales of the experiment, for example 12 24; a later call can run others (default: all)",
    )
    parser.add_option(
        "--repeat_outdated",
        action="store_true",
        help="after an edit of the extension or of an implementation, move the runs that depend on it to the subfolder "
        "outdated, and train them again (default: list them and stop)",
    )
    parser.add_option(
        "--time_limit",
        type=PositiveFloat | None,
        help="stop after this many minutes with exit status 75, and start no run that is expected to end later; runs "
        "that are still going save a checkpoint (default: no limit)",
    )
    parser.add_option("--copy", type=str | None, help="copy the experiment to this new file for editing, and exit")
    parser.add_option(
        "--dry_run",
        action="store_true",
        help="print the commands of unfinished runs with their estimated time and disk usage, without running them",
    )
    return parser


def report_parser() -> Parser:
    """Return the parser of `report`."""
    parser = Parser(
        description="Compare runs by their final scores and their time to accuracy, in tables, a plot or an HTML "
        "report. Simulated runs use modeled times. With the clock options, the times of all runs are estimated for the "
        "machine they describe, without retraining.",
    )
    parser.add_option("runs", nargs="+", type=str, help="run folders, or the folder of an experiment")
    parser.add_option("--plot", type=str, help="plot the learning curves to this PNG, SVG or PDF file")
    parser.add_option(
        "--out",
        type=str,
        help="write report.html to this folder, with tables and plots by implementation, scale and seed, which are "
        "also saved as CSV, LaTeX and PNG files",
    )
    parser.add_option(
        "--format",
        choices=FORMATS,
        default="png",
        help="additional format for the plots in --out, each of which is then also written alone, one column wide",
    )
    parser.add_option(
        "--baseline",
        type=str,
        help="name of the implementation that the others are compared with (default: the first allreduce, or else the "
        "first implementation)",
    )
    parser.add_option(
        "--extension",
        type=str,
        help="execute this FILE.py with your own algorithms and graphs, to model their times and spectral gaps",
    )
    add_target_option(parser)
    parser.add_option(
        "--margin",
        type=PositiveFloat | None,
        help="largest difference from the baseline that is considered negligible (default: 0.5 percentage points, or "
        "1 percent for other metrics)",
    )
    for name, hint in option_types(ClockConfig).items():
        parser.add_option(f"--clock.{name}", type=hint | None, help="see simulate (default: the run's value)")
    return parser


def add_target_option(parser: Parser) -> None:
    """Add the option that `report` and `recommend` share."""
    parser.add_option(
        "--target",
        type=float | None,
        help="target value of the metric, such as 0.86 (default: the task's target or, if no implementation reaches "
        "it, a value close to the baseline's best)",
    )


def bench_parser() -> Parser:
    """Return the parser of `bench`."""
    parser = Parser(
        description="Benchmark communication and training steps on all ranks of an MPI job, for example: mpirun -n 4 "
        "hvd-gossip bench. The methods take turns, so background load affects all of them equally.",
    )
    add_config_option(parser)
    parser.add_dataclass(BenchConfig)
    return parser


def doctor_parser() -> Parser:
    """Return the parser of `doctor`."""
    parser = Parser(
        description="Show the versions of MPI, the launcher, PyTorch and Horovod, and diagnose setup problems. Start "
        "it the same way as a training job, for example: mpirun -n 4 hvd-gossip doctor.",
    )
    parser.add_option(
        "--network",
        action="store_true",
        help="measure latency and bandwidth within and between nodes and the step time of a small GPT instead, and "
        "print them as --link and other options for `hvd-gossip recommend`",
    )
    return parser


def add_config_option(parser: Parser) -> None:
    """Add the option that reads other options from a YAML file."""
    parser.add_option("--config", action=ConfigFile, help="YAML file with any of the options below")


def config_first(argv: Sequence[str]) -> list[str]:
    """Return the arguments with `--config` before all other options, so that these override the file.

    Example:
        >>> config_first(["train", "--epochs", "2", "--config", "ring.yaml"])
        ['train', '--config', 'ring.yaml', '--epochs', '2']
    """
    if argv[0] not in ("train", "simulate", "bench"):
        return list(argv)
    files: list[str] = []
    others: list[str] = []
    for before, word in pairwise(argv):
        is_file = word == "--config" or word.startswith("--config=") or before == "--config"
        (files if is_file else others).append(word)
    return [argv[0], *files, *others]


class ConfigFile(ActionConfigFile):
    """An option that reads others from a YAML file, which may be the config.yaml of a stored run."""

    def __call__(self, parser: Any, namespace: Any, values: Any, option_string: str | None = None) -> None:
        """Set the options that the file gives."""
        options = parser.read_options(values, rename=partial(current_option, "run"))
        for name, value in current_options(options).items():
            namespace[name] = value


SUBCOMMANDS: dict[str, tuple[Callable[[], Parser], str]] = {
    "train": (train_parser, "train a model on all ranks of an MPI job"),
    "launch": (launch_parser, "start a job under Slurm, LSF, PBS or Flux, or without a scheduler"),
    "job": (job_parser, "print a job script for Slurm, LSF, PBS or Flux"),
    "simulate": (simulate_parser, "train n replicas in one process, without MPI"),
    "export": (export_parser, "write the averaged model of a stored run"),
    "graph": (graph_parser, "show the degree, spectral gap and cost of graphs"),
    "recommend": (recommend_parser, "rank methods for a machine by time to accuracy"),
    "dbench": (dbench_parser, "run an experiment with many training runs"),
    "report": (report_parser, "compare the scores and times of runs, with tables and plots"),
    "bench": (bench_parser, "benchmark gossip against PyTorch, Horovod and MPI"),
    "doctor": (doctor_parser, "check the MPI and Horovod installation"),
}
"""For each subcommand the function that builds its parser, and its help."""
