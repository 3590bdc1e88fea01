"""The extension of `compare.yaml`. Importing the four files registers their methods."""

import clipped_gossip  # noqa: F401
import consensus_control  # noqa: F401
import deep_squeeze  # noqa: F401
import relay_sgd  # noqa: F401
