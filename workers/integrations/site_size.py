"""Find the size of a site's private data from the loader that a script keeps."""

from typing import Any

from torch.utils.data import DataLoader

from isles.proto.run.sites import InferredSize


def describe_site(loader: Any, batch_size: int | None, *, accumulation: int, num_ranks: int) -> dict[str, int]:
    """Return the arguments `num_examples` and `batch_size` of `Learner`, as far as the loader shows them.

    `batch_size` is that of one rank and pass. A sampler may read only a part of the data set, and that part counts.
    """
    if not isinstance(loader, DataLoader):
        return {}
    found = {"batch_size": batch_size * accumulation * num_ranks} if batch_size else {}
    try:
        num_examples, num_batches = len(loader.dataset), len(loader)  # type: ignore[arg-type]
    except TypeError:  # a stream
        return found
    if batch_size:
        num_dropped_max = batch_size - 1 if loader.drop_last else 0
        num_examples = min(num_examples, (num_batches * batch_size + num_dropped_max) * num_ranks)
    return found | {"num_examples": InferredSize(num_examples)} if num_examples else found
