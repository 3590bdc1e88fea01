"""The algorithms by name."""

from __future__ import annotations

import inspect
from collections.abc import Callable

from hvd_gossip.algorithms.a2cid2 import A2CiD2
from hvd_gossip.algorithms.adaptive_period import AdaptivePeriod
from hvd_gossip.algorithms.adpsgd import ADPSGD
from hvd_gossip.algorithms.allreduce import Allreduce, MeanGradients
from hvd_gossip.algorithms.average_state import AverageState
from hvd_gossip.algorithms.base import Algorithm
from hvd_gossip.algorithms.choco import Choco
from hvd_gossip.algorithms.d2 import D2
from hvd_gossip.algorithms.dasgd import DaSGD
from hvd_gossip.algorithms.decentlam import DecentLaM
from hvd_gossip.algorithms.delay_by_one import DelayByOne
from hvd_gossip.algorithms.delayed import Delayed
from hvd_gossip.algorithms.dpsgd import DPSGD
from hvd_gossip.algorithms.dsgd_ac import DSGDAC
from hvd_gossip.algorithms.exact_diffusion import ExactDiffusion
from hvd_gossip.algorithms.gossip import Gossip
from hvd_gossip.algorithms.gradient_tracking import GradientTracking
from hvd_gossip.algorithms.outer import DiLoCo, NoLoCo
from hvd_gossip.algorithms.periodic import PeriodicGlobalAverage, PeriodicGossip
from hvd_gossip.algorithms.push_diging import PushDIGing
from hvd_gossip.algorithms.push_sum import PushSum
from hvd_gossip.algorithms.quasi_global import QuasiGlobal
from hvd_gossip.algorithms.solo import Solo
from hvd_gossip.graphs.registry import AUTO
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.option_checks import check_flag, check_integer

__all__ = ["ALGORITHMS", "GOSSIP", "GOSSIP_ON_GRAPH", "MEAN", "algorithm", "shown_name"]

GOSSIP = Gossip.name
MEAN = "mean"
GOSSIP_ON_GRAPH = "dpsgd:gain=true,correct_momentum=auto"
SHOWN_NAMES = {GOSSIP_ON_GRAPH: GOSSIP, MeanGradients.name: MEAN}


def shown_name(spec: str) -> str:
    """Return what messages and tables call an algorithm. Stored files keep the spec string that gossip stands for."""
    return SHOWN_NAMES.get(spec, spec)


def periodic_gossip(period: int, base: str = "dpsgd") -> Algorithm:
    """Build the base method with local steps between its periods."""
    return PeriodicGossip(period, algorithm(base))


def periodic_global_average(period: int, base: str = "dpsgd") -> Algorithm:
    """Build the base method with an average over all replicas at the end of each period."""
    return PeriodicGlobalAverage(period, algorithm(base))


def average_state(base: str = "dpsgd") -> Algorithm:
    """Build the base method with the optimizer's state averaged along with the model."""
    return AverageState(algorithm(base))


def local_sgd(period: int = 4) -> Algorithm:
    """Build local SGD: local updates, and an average over all replicas at the end of each period."""
    return PeriodicGlobalAverage(check_integer("period", period, algorithm="local_sgd"), Solo())


def gossip_pga(period: int = 6, order: str = "atc") -> Algorithm:
    """Build Gossip-PGA: D-PSGD with an average over all replicas at the end of each period (the paper's is 6)."""
    return PeriodicGlobalAverage(check_integer("period", period, algorithm="gossip_pga"), DPSGD(order))


ALGORITHMS: dict[str, Callable[..., Algorithm]] = {
    "a2cid2": A2CiD2,
    "adaptive_period": AdaptivePeriod,
    "adpsgd": ADPSGD,
    "allreduce": Allreduce,
    "average_state": average_state,
    "choco": Choco,
    "d2": D2,
    "dasgd": DaSGD,
    "decentlam": DecentLaM,
    "delay_by_one": DelayByOne,
    "delayed": Delayed,
    "diloco": DiLoCo,
    "dpsgd": DPSGD,
    "dsgd_ac": DSGDAC,
    "exact_diffusion": ExactDiffusion,
    "gossip_pga": gossip_pga,
    "gradient_tracking": GradientTracking,
    "local_sgd": local_sgd,
    "noloco": NoLoCo,
    "periodic_global_average": periodic_global_average,
    "periodic_gossip": periodic_gossip,
    "push_diging": PushDIGing,
    "push_sum": PushSum,
    "quasi_global": QuasiGlobal,
    "solo": Solo,
}


def algorithm(name: str | Algorithm) -> Algorithm:
    """Return the algorithm that an `algorithm` argument specifies.

    Args:
        name: a spec string such as `"dpsgd"` or `"dpsgd:order=awc"`, or an `Algorithm`, which is returned unchanged.
            Every algorithm accepts the option `gain` (see `Algorithm.uses_gain`). "auto" and "gossip" select
            gossip without a graph, and "mean" the 4-bit mean.

    Raises:
        ValueError: the name, an option or a value is invalid.

    Example:
        >>> algorithm("dpsgd:order=awc").order
        'awc'
        >>> algorithm("periodic_gossip:period=4,base=(choco:compressor=sign,gamma=0.3)").base.gamma
        0.3
    """
    if isinstance(name, type) and issubclass(name, Algorithm):
        raise ValueError(
            f"algorithm must be an instance, but got the class {name.__name__}. Pass {name.__name__}() instead."
        )
    if isinstance(name, Algorithm):
        return name
    key, options = spec_string.parse(name)
    if key in (AUTO, MEAN) and options:
        raise ValueError(f"algorithm {name!r}: {key} takes no options. Gossip does, as in '{GOSSIP}:tolerance=0.03'.")
    spec = name
    if key in (AUTO, GOSSIP):
        spec = GOSSIP + name.strip().removeprefix(key)
        key = GOSSIP
    builders = {**ALGORITHMS, GOSSIP: Gossip, MEAN: MeanGradients}
    spec_string.check_choice("algorithm", key, builders)
    gain = options.pop("gain", None) if "gain" not in inspect.signature(builders[key]).parameters else None
    built: Algorithm = spec_string.make("algorithm", spec, builders[key], key, options, also=("gain",))
    # A user's algorithm may be a frozen dataclass.
    attributes = vars(built)
    attributes["built_from"] = spec
    if gain is not None:
        attributes["uses_gain"] = check_flag("gain", gain, algorithm=key)
    elif isinstance(base := getattr(built, "base", None), Algorithm):
        attributes["uses_gain"] = base.uses_gain
    if built.uses_gain and built.centralized:
        raise ValueError(f"algorithm {key!r} uses the mean gradient and needs no gain. Remove gain=true.")
    return built
