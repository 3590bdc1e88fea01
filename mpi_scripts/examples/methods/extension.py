"""The extension of `compare.yaml`. Importing the three files registers their methods."""

import consensus_control  # noqa: F401
import deep_squeeze  # noqa: F401
import relay_sgd  # noqa: F401
