"""The public operations of `datasets.IterableDataset`, singly and in usual chains, with what isles makes of each."""

import json
from collections.abc import Callable
from typing import NamedTuple

import datasets
import pyarrow as pa
import pyarrow.parquet as pq
from datasets import Features, IterableDataset, Value, concatenate_datasets, interleave_datasets
from datasets.distributed import split_dataset_by_node

NUM_FILES, FILE_ROWS = 16, 24
FEW = "too few files"


class Files:
    """Writes and opens files. An example's `number` is 100,000 for each source, 1,000 for each file, and its row."""

    def __init__(self, folder, suffix):
        self.folder, self.suffix = folder, suffix

    def paths(self, source=0, num_files=NUM_FILES, rows=FILE_ROWS, suffix=None):
        suffix, paths = suffix or self.suffix, []
        for file in range(num_files):
            records = make_records(100 * source + file, rows)
            paths.append(self.folder / f"{source}-{rows}-{file:02}.{suffix}")
            if suffix == "parquet":
                pq.write_table(pa.Table.from_pylist(records), paths[-1], row_group_size=rows // 2)
            elif suffix == "csv":
                paths[-1].write_text("number,text\n" + "".join(f"{one['number']},{one['text']}\n" for one in records))
            else:
                paths[-1].write_text("".join(json.dumps(one) + "\n" for one in records))
        return [str(path) for path in paths]

    def __call__(self, *shape, **named):
        builder = "json" if self.suffix == "jsonl" else self.suffix
        return datasets.load_dataset(builder, data_files=self.paths(*shape, **named), split="train", streaming=True)


def make_records(file, rows=FILE_ROWS):
    return [{"number": 1000 * file + row, "text": f"row {row}"} for row in range(rows)]


def generate(files):
    for file in files:
        yield from make_records(file)


def table():
    return datasets.Dataset.from_list(list(generate(range(NUM_FILES))))


def upper(row):
    return {"text": row["text"].upper()}


async def upper_later(row):
    return upper(row)


def upper_all(batch):
    return {"text": [text.upper() for text in batch["text"]]}


def pack(size):
    """Return a batched map that joins `size` examples and drops the rest, as scripts that pack texts do."""

    def join(batch):
        numbers = batch["number"]
        return {"number": [numbers[first : first + size] for first in range(0, len(numbers) - size + 1, size)]}

    return join


def is_even(row):
    return row["number"] % 2 == 0


def changed(stream, change):
    change(stream)
    return stream


def resumed(stream):
    next(iter(stream))
    return changed(stream, lambda _: stream.load_state_dict(stream.state_dict()))


def from_file(files):
    table().save_to_disk(files.folder / "saved")
    return IterableDataset.from_file(str(next((files.folder / "saved").glob("*.arrow"))))


def mix(*streams, probabilities=(0.75, 0.25), strategy="first_exhausted"):
    return interleave_datasets(list(streams), probabilities and list(probabilities), 1, stopping_strategy=strategy)


class Row(NamedTuple):
    """A stream. The learners must get exactly the examples of the script alone, unless `differs` says why not."""

    make: Callable[[Files], IterableDataset]
    warning: str = ""
    refusal: str = ""
    differs: str = ""
    count: int = 0
    """The examples to train on, if not one epoch."""


SHARES = "each source has its share and gives no example twice, but learners do not draw sources at random"
TAILS = "each file ends with a short batch, so only the rows are the same"
POSITION = "the run keeps the position, so the stream starts at its beginning"
ENDLESS = "the stream has no epochs, so several learners never read the shards that they leave free"
SIZE = NUM_FILES * FILE_ROWS
WIDE = Features({"number": Value("int32"), "text": Value("large_string")})
ONCE = "all_exhausted_without_replacement"
INDICES = "count as one after with_indices"

ROWS = {
    "plain": Row(lambda f: f()),
    "plain, 1 file": Row(lambda f: f(0, 1, 96), FEW),
    "plain, 4 files": Row(lambda f: f(0, 4), FEW),
    "add_column": Row(lambda f: f().add_column("label", list(range(SIZE))), INDICES),
    "batch": Row(lambda f: f().batch(4)),
    "batch, uneven": Row(lambda f: f().batch(5), differs=TAILS),
    "batch, drop_last_batch": Row(lambda f: f().batch(23, drop_last_batch=True), "after drop_last_batch"),
    "batch, by_column": Row(lambda f: f().batch(by_column="text"), INDICES),
    "cast": Row(lambda f: f().cast(WIDE)),
    "cast_column": Row(lambda f: f().cast(WIDE).cast_column("number", Value("float64"))),
    "decode": Row(lambda f: f().cast(WIDE).decode(num_threads=2)),
    "filter": Row(lambda f: f().filter(is_even)),
    "filter, whole files": Row(lambda f: f().filter(lambda row: row["number"] // 1000 % 4 == 1)),
    "filter, batched": Row(lambda f: f().filter(lambda all_: [one % 3 == 0 for one in all_["number"]], batched=True)),
    "filter, with_indices": Row(lambda f: f().filter(lambda _, index: index >= 32, with_indices=True), INDICES),
    "load_state_dict": Row(lambda f: resumed(f()), "ignores .* load_state_dict", differs=POSITION, count=192),
    "map": Row(lambda f: f().map(upper)),
    "map, async": Row(lambda f: f().map(upper_later)),
    "map, batched": Row(lambda f: f().map(upper_all, batched=True)),
    "map, with_indices": Row(lambda f: f().map(lambda _, index: {"index": index}, with_indices=True), INDICES),
    "map, packing": Row(lambda f: f().map(pack(4), batched=True, batch_size=8, remove_columns="text")),
    "map, packing small files": Row(lambda f: f().map(pack(23), batched=True, remove_columns="text"), "batched map"),
    "map, drop_last_batch": Row(
        lambda f: f().map(upper_all, batched=True, batch_size=80, drop_last_batch=True), "after drop_last_batch"
    ),
    "remove_columns": Row(lambda f: f().remove_columns("text")),
    "rename_column": Row(lambda f: f().rename_column("text", "words")),
    "rename_columns": Row(lambda f: f().rename_columns({"text": "words"})),
    "repeat": Row(lambda f: f().repeat(None), count=SIZE),
    "repeat, twice": Row(lambda f: f().repeat(2)),
    "repeat, half read": Row(lambda f: f().repeat(2), count=SIZE),
    "repeat, never": Row(lambda f: f().repeat(0), refusal="has no examples"),
    "reshard": Row(lambda f: f().reshard()),
    "select_columns": Row(lambda f: f().select_columns("number")),
    "set_epoch": Row(lambda f: changed(f().shuffle(1), lambda stream: stream.set_epoch(3))),
    "shard": Row(lambda f: f().shard(2, 1)),
    "shuffle": Row(lambda f: f().shuffle(1)),
    "shuffle, small buffer": Row(lambda f: f().shuffle(1, buffer_size=40)),
    "shuffle, one input": Row(lambda f: f().shuffle(1, buffer_size=96, max_buffer_input_shards=1)),
    "shuffle, 4 files": Row(lambda f: f(0, 4).shuffle(1), FEW),
    "skip": Row(lambda f: f().skip(32), r"after skip\(\)"),
    "take": Row(lambda f: f().take(96), r"after take\(\)"),
    "with_format": Row(lambda f: f().select_columns("number").with_format("torch")),
    "with_format, arrow": Row(lambda f: f().with_format("arrow").map(lambda rows: rows, batched=True).with_format()),
    "from_csv": Row(lambda f: IterableDataset.from_csv(f.paths(suffix="csv"))),
    "from_dict": Row(lambda f: IterableDataset.from_dict(table().to_dict(), num_shards=NUM_FILES)),
    "from_file": Row(from_file, FEW),
    "from_generator": Row(lambda f: IterableDataset.from_generator(generate, gen_kwargs={"files": list(range(16))})),
    "from_json": Row(lambda f: IterableDataset.from_json(f.paths(suffix="jsonl"))),
    "from_list": Row(lambda f: IterableDataset.from_list(table().to_list(), num_shards=NUM_FILES)),
    "from_pandas": Row(lambda f: IterableDataset.from_pandas(table().to_pandas(), num_shards=NUM_FILES)),
    "from_parquet": Row(lambda f: IterableDataset.from_parquet(f.paths(suffix="parquet"))),
    "from_text": Row(lambda f: IterableDataset.from_text(f.paths(suffix="jsonl")).map(lambda x: json.loads(x["text"]))),
    "to_iterable_dataset": Row(lambda f: table().shuffle(1).to_iterable_dataset(NUM_FILES)),
    "split_dataset_by_node": Row(lambda f: split_dataset_by_node(f(), 0, 2), refusal="split_dataset_by_node"),
    "concatenate_datasets": Row(lambda f: concatenate_datasets([f(), f(1, 8)])),
    "concatenate_datasets, other columns": Row(lambda f: concatenate_datasets([f(), f(1, 8).remove_columns("text")])),
    "concatenate_datasets, axis 1": Row(
        lambda f: concatenate_datasets([f(), f(1).select_columns("number").rename_column("number", "other")], axis=1),
        "axis=1",
    ),
    "interleave_datasets": Row(lambda f: mix(f(), f(1), probabilities=None), count=SIZE),
    "interleave_datasets, probabilities": Row(lambda f: mix(f(), f(1, 8)), differs=SHARES, count=SIZE),
    "interleave_datasets, 1 file": Row(lambda f: mix(f(), f(1, 1, 192)), FEW, differs=SHARES, count=SIZE),
    "interleave_datasets, all_exhausted": Row(
        lambda f: mix(f(), f(1, 8, 12), probabilities=None, strategy="all_exhausted"), count=SIZE
    ),
    "interleave_datasets, without replacement": Row(lambda f: mix(f(0, 8), f(1), strategy=ONCE)),
    "interleave_datasets, without replacement, half read": Row(
        lambda f: mix(f(), f(1, 32), strategy=ONCE), differs=SHARES, count=SIZE
    ),
    "shuffle > repeat": Row(lambda f: f().shuffle(1).repeat(None), count=SIZE),
    "repeat > shuffle": Row(lambda f: f(0, 8).repeat(2).shuffle(1, buffer_size=40)),
    "repeat > take": Row(lambda f: f(0, 8).repeat(None).take(288), r"after take\(\)"),
    "take > repeat": Row(lambda f: f().take(96).repeat(None), r"after take\(\)", count=192),
    "shuffle > skip > map": Row(lambda f: f().shuffle(1, buffer_size=40).skip(32).map(upper), r"after skip\(\)"),
    "shuffle > take": Row(lambda f: f().shuffle(1).take(96), r"after take\(\)"),
    "skip > shuffle": Row(lambda f: f().skip(32).shuffle(1), r"after skip\(\)"),
    "shuffle > shuffle": Row(lambda f: f().shuffle(1, buffer_size=40).shuffle(2, buffer_size=40)),
    "shuffle > filter > map > with_format > repeat": Row(
        lambda f: f().shuffle(1).filter(is_even).map(upper_all, batched=True).with_format("numpy").repeat(None),
        count=SIZE // 2,
    ),
    "map > shuffle": Row(lambda f: f().map(upper).shuffle(1, buffer_size=40)),
    "reshard > shuffle": Row(lambda f: f().reshard().shuffle(1, buffer_size=40)),
    "shuffle > shard": Row(lambda f: f().shuffle(1).shard(2, 0)),
    "add_column > shuffle": Row(lambda f: f().add_column("label", list(range(SIZE))).shuffle(1), INDICES),
    "concatenate_datasets > shuffle": Row(lambda f: concatenate_datasets([f(), f(1, 8)]).shuffle(1, buffer_size=40)),
    "repeat > concatenate_datasets": Row(lambda f: concatenate_datasets([f(0, 8).repeat(3), f(1, 8)])),
    "repeat, endless > concatenate_datasets": Row(
        lambda f: concatenate_datasets([f(0, 8), f(1, 4).repeat(None)]),
        r"repeat\(None\) inside",
        differs=ENDLESS,
        count=SIZE,
    ),
    "take > concatenate_datasets": Row(lambda f: concatenate_datasets([f().take(24), f(1, 15)]), r"after take\(\)"),
    "repeat > interleave_datasets": Row(
        lambda f: mix(f().repeat(None), f(1, 8).repeat(None)), differs=SHARES, count=SIZE
    ),
    "shuffle > interleave_datasets": Row(lambda f: mix(f().shuffle(1), f(1, 8).shuffle(2)), differs=SHARES, count=SIZE),
    "skip > interleave_datasets": Row(lambda f: mix(f(), f(1, 8).skip(8)), r"skip\(\)", differs=SHARES, count=SIZE),
    "interleave_datasets > shuffle": Row(
        lambda f: mix(f(0, 32), f(1)).shuffle(1, buffer_size=40), differs=SHARES, count=SIZE
    ),
    "interleave_datasets > filter": Row(
        lambda f: mix(f(0, 32), f(1)).filter(lambda row: row["number"] >= 100_000 or row["number"] % 3 == 0),
        differs=SHARES,
        count=SIZE,
    ),
    "interleave_datasets > map, batched": Row(
        lambda f: mix(f(), f(1, 8)).map(upper_all, batched=True), differs=SHARES, count=SIZE
    ),
    "interleave_datasets > interleave_datasets": Row(
        lambda f: mix(mix(f(), f(1), probabilities=None), f(2, 8)), "use of interleave", differs=SHARES, count=SIZE
    ),
    "interleave_datasets > take": Row(lambda f: mix(f(), f(1, 8)).take(96), r"after take\(\)"),
}

NOT_SWEPT = {
    "describes a stream": "builder_name citation column_names config_name dataset_size description download_checksums "
    "download_size epoch features homepage info license n_shards num_columns num_shards size_in_bytes split state_dict "
    "supervised_keys version",
    "returns no stream": "iter push_to_hub to_csv to_dict to_json to_list to_pandas to_parquet to_polars to_sql",
    "is a reader like the others, and needs a library that the tests lack": "from_polars from_spark",
}
