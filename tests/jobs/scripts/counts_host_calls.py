"""Prints the calls of functions in one step of the benchmark in the given folder, with 8 and with 32 nodes."""

import json
import sys
from contextlib import ExitStack

sys.path.append(sys.argv[1])
import host_time


def count_calls(method, nodes):
    with ExitStack() as stack:
        host_time.stub_out(stack, 2 * nodes)
        step = host_time.prepare_step(method, [rank // 2 for rank in range(2 * nodes)], has_collectives=True)
        step()
        events = []
        sys.setprofile(lambda frame, event, _: events.append(event))
        step()
        sys.setprofile(None)
    return events.count("call") + events.count("c_call")


host_time.count_buckets = lambda *_: 1
print(json.dumps({method: [count_calls(method, nodes) for nodes in (8, 32)] for method in ("optimizer", "hook")}))
