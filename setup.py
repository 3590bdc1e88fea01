"""The version of hvd_gossip and its C extensions, which are optional; pyproject.toml has everything else."""

import platform
import runpy
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_py import build_py
from setuptools.command.sdist import sdist

VERSION = runpy.run_path("hvd_gossip/utils/version.py")
# Without fused multiply-adds all processors give the same bits. Nothing looks at floating-point exceptions or at errno,
# and without them conversions and roots are vectorized.
ARITHMETIC = ["-O3", "-ffp-contract=off", "-fno-trapping-math", "-fno-math-errno"]

# Averages by one pass over memory; without a compiler PyTorch's own functions do it, in several.
MEAN = Extension(
    "hvd_gossip.mixing.kernels._mean",
    ["hvd_gossip/mixing/kernels/mean.c"],
    depends=[f"hvd_gossip/mixing/kernels/{name}.h" for name in ("mean", "sixteen_bits", "windows")],
    extra_compile_args=ARITHMETIC,
    optional=True,
)
# These three pack and update tensors in one pass; without a compiler PyTorch's operators give the same results.
BLOCK_KERNELS = [
    Extension(
        f"hvd_gossip.{folder}._{name}".replace("/", "."),
        [f"hvd_gossip/{folder}/{name}.c"],
        depends=["hvd_gossip/mixing/kernels/blocks.h"],
        extra_compile_args=ARITHMETIC,
        optional=True,
    )
    for folder, name in [
        ("compression/four_bits", "cpu"),
        ("compression/few_bits", "cpu"),
        ("mixing/kernels", "updates"),
    ]
]
if platform.machine() == "x86_64":
    BLOCK_KERNELS.append(
        Extension(
            "hvd_gossip.compression.few_bits._cpu_avx512",
            ["hvd_gossip/compression/few_bits/cpu_avx512.c"],
            depends=["hvd_gossip/compression/few_bits/cpu.c", "hvd_gossip/mixing/kernels/blocks.h"],
            extra_compile_args=[*ARITHMETIC, "-march=skylake-avx512", "-mprefer-vector-width=512"],
            optional=True,
        )
    )
# The graph of a random round in microseconds; without a compiler NumPy draws the same one.
PERMUTATION = Extension("hvd_gossip.graphs._permutation", ["hvd_gossip/graphs/permutation.c"], optional=True)
# Augments a batch of CIFAR-10 in one pass; without a compiler NumPy gives the same images.
CROPS = Extension("hvd_gossip.tasks._crops", ["hvd_gossip/tasks/crops.c"], extra_compile_args=["-O3"], optional=True)
# Ranks of a node wait for each other in shared memory; without a compiler Python's own loop does it.
FLAGS = Extension("hvd_gossip.comm.transport._flags", ["hvd_gossip/comm/transport/flags.c"], optional=True)
# Pairs of ranks average in shared memory without a common clock; without a compiler they send messages.
PAIRWISE = Extension(
    "hvd_gossip.comm.asynchronous._pairwise",
    ["hvd_gossip/comm/asynchronous/pairwise.c"],
    extra_compile_args=ARITHMETIC,
    libraries=["pthread"],
    optional=True,
)
# Where ranks go on without others, one that MPI ends counts as dead; without a compiler the others may wait for it.
FATAL_ERRORS = Extension(
    "hvd_gossip.comm.runtime._fatal_errors",
    ["hvd_gossip/comm/runtime/fatal_errors.c"],
    libraries=["dl", "pthread"],
    optional=True,
)
# Data loader workers survive a scheduler's SIGTERM; without a compiler they block it, as their subprocesses then do.
SENDER_FILTER = Extension("hvd_gossip.utils._sender_filter", ["hvd_gossip/utils/sender_filter.c"], optional=True)
# Keeps Open MPI's daemons alive when new ranks join on several hosts.
GUARD = Extension("hvd_gossip.cli._daemon_guard", ["hvd_gossip/cli/daemon_guard.c"], libraries=["dl"], optional=True)


def write_commit(folder: str) -> None:
    """Tell a copy of the package which commit it is."""
    commit, path = VERSION["commit"](), Path(folder, VERSION["COMMIT_FILE"])
    # The copy may be a hard link to the file of the checkout.
    path.unlink(missing_ok=True)
    path.write_text(f"{commit}\n")


class BuildWithCommit(build_py):
    """The files of a wheel."""

    def run(self) -> None:
        # setuptools would keep the files of an earlier build if an archive gave the sources older dates.
        self.force = True
        super().run()
        if not self.editable_mode:
            write_commit(self.build_lib)


class SourcesWithCommit(sdist):
    """The files of a source distribution."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        super().make_release_tree(base_dir, files)
        write_commit(base_dir)


setup(
    version=VERSION["version"](),
    ext_modules=[MEAN, *BLOCK_KERNELS, PERMUTATION, CROPS, FLAGS, PAIRWISE, FATAL_ERRORS, SENDER_FILTER, GUARD],
    cmdclass={"build_py": BuildWithCommit, "sdist": SourcesWithCommit},
)
