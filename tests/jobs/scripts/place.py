"""Each rank prints its numbers and its node."""

import json
import os

import hvd_gossip.torch as hvd

hvd.init()
print(json.dumps([hvd.rank(), hvd.size(), hvd.local_rank(), hvd.local_size(), os.uname().nodename]))
