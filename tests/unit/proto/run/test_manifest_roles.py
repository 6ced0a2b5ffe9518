"""The summary of tensor roles in the log."""

from isles.proto.observability.events import EVENTS
from isles.proto.run.manifest import Manifest, TensorSpec, summarize_roles


def test_the_summary_counts_roles_and_names_the_first_buffers() -> None:
    specs = [
        TensorSpec("w", (2, 3), "float32", "parameter"),
        TensorSpec("e", (4,), "float32", "embedding"),
        TensorSpec("f", (9,), "int8", "frozen"),
        *(TensorSpec(f"mean{number}", (9,), "float32", "buffer_average") for number in range(4)),
        TensorSpec("steps", (), "int64", "buffer_maximum"),
    ]
    assert summarize_roles(Manifest.build(specs, {"t": "e"}, 1)) == {
        "num_parameters": 10,
        "num_frozen": 1,
        "num_tied": 1,
        "num_averaged": 4,
        "averaged": "mean0, mean1, mean2, ...",
        "num_maximum": 1,
        "maximum": "steps",
        "num_by_behaviour": 0,
        "num_copied": 0,
        "num_skipped": 0,
    }


def test_the_summary_has_the_documented_event_fields() -> None:
    fields = summarize_roles(Manifest.build([TensorSpec("w", (1,), "float32", "parameter")], {}, 1))
    assert set(EVENTS["model.described"]) <= set(fields)
