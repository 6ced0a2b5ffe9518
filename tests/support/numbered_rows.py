"""Rows that carry a number, and the numbers that loaded data trains and validates on."""

import re

from isles.workers.trainer.data.text import decode_example


def row(number, **columns):
    return {"prompt": f"<{number}>", "completion": "ok", **columns}


def numbers(examples):
    text = b"".join(bytes(ids.tolist()) for ids, _ in examples)
    return sorted(map(int, re.findall(rb"<(\d+)>", text)))


def blocks_of(data, number=0):
    """Return the blocks of one pass over a stream."""
    shards = ((source, shard) for source in data.mixture.sources for shard in range(source.num_shards))
    return [block for source, shard in shards for block in source.blocks(shard, number * source.pass_length, 1)]


def trained(data):
    if not hasattr(data.mixture, "sources"):
        return numbers(data.train)
    return numbers(decode_example(example) for block in blocks_of(data) for example in block.examples)


def used(data):
    return sorted(trained(data) + numbers(data.validation))
