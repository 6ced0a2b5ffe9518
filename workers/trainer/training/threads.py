"""Set the number of CPU threads with which torch computes."""

import os

import torch

from isles.proto.runtime.cores import available_cores, has_thread_variable, visible_cores
from isles.workers.learner.settings import THREADS_MAX
from isles.workers.trainer.training.parallel.ranks import SINGLE, Ranks


def set_threads(threads: int, ranks: Ranks = SINGLE) -> None:
    """Use `threads`, or for 0 lower torch's default to the CPU quota, which torch ignores. Collective.

    The ranks of a machine divide its quota. All take the lowest share, because their results must be equal.
    """
    num_local = int(os.environ.get("LOCAL_WORLD_SIZE") or 1)
    share = max(1, available_cores() // num_local) if available_cores() < visible_cores() else THREADS_MAX
    limit = int(ranks.gather(share).min())
    if threads:
        torch.set_num_threads(threads)
    elif limit < torch.get_num_threads() and not has_thread_variable():
        torch.set_num_threads(limit)
