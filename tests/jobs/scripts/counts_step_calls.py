"""Prints the calls that each method adds to a step, with the benchmark in the given folder, by number of tensors."""

import json
import sys

import hvd_gossip.torch as hvd
from hvd_gossip.bench import methods

sys.path.append(sys.argv[1])
from step_overhead import METHODS, count_calls

hvd.init()
added = {}
for tensors in (160, 480):
    plain = count_calls("plain", methods.alone, tensors, sys.argv[2])
    added[tensors] = {name: count_calls(name, method, tensors, sys.argv[2]) - plain for name, method in METHODS.items()}
if hvd.rank() == 0:
    print(json.dumps(added))
