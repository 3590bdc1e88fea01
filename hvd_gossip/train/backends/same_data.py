"""Checks that all processes of a run see the same samples, although each of them has built the datasets by itself."""

from __future__ import annotations

from hvd_gossip.tasks import Task
from hvd_gossip.tasks.fingerprints import spread_indices, summarize
from hvd_gossip.train.backends.evaluation import BATCH_SIZE
from hvd_gossip.train.backends.loading import BatchKey, Loader
from hvd_gossip.train.process_group import ProcessGroup, from_first
from hvd_gossip.train.records.checksums import changed_data, take_checksums

__all__ = ["check_ranks", "check_workers"]

ADVICE = "Each process must build the same datasets. For example, sort a set or a list of files before you number it."


def check_ranks(group: ProcessGroup, task: Task, name: str) -> None:
    """Compare the data of each rank with that of rank 0. All processes call this.

    Raises:
        ValueError: on every rank, if the data differs.
    """
    if group.size == 1:
        return
    first = from_first(group, lambda: take_checksums(task, None)._replace(code={}))

    def compare() -> None:
        if group.rank and (changed := changed_data(first, take_checksums(task, None, first))):
            raise ValueError(f"task {name}: the ranks disagree about {' and '.join(changed)}. {ADVICE}")

    group.run_collectively(compare)


def check_workers(loader: Loader, task: Task, name: str) -> None:
    """Compare a test batch of a worker, which has imported the task file again, with that of this process.

    Raises:
        ValueError: integers or text differ that are not random.
    """
    count = min(len(task.test), task.test_batch_size or BATCH_SIZE)
    key = BatchKey(spread_indices(len(task.test), range(count)))
    own = summarize(loader.reader.read(key))
    again = summarize(loader.reader.read(key))
    [other] = map(summarize, loader.load([key]))
    if any(own[part] == again.get(part) != other.get(part) for part in own):
        raise ValueError(f"task {name}: a data loader worker has other test data than its rank. {ADVICE}")
