"""A process of one run never joins another run with the same name."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from isles.proto.client.protocol import Refused
from isles.proto.errors import RefusedError
from isles.workers.learner.checkpoint import origin_of


def start_run(cluster: Any) -> None:
    """Start a broker's run with a learner that leaves at once."""
    with cluster.make("founder"):
        pass


@pytest.mark.long
def test_checkpoint_of_a_same_named_run_is_refused_with_an_alert(
    make_cluster: Callable[..., Any], tmp_path: Path
) -> None:
    mine, other = make_cluster(), make_cluster()
    folder = tmp_path / "checkpoint"
    with mine.make(checkpoint_dir=folder) as toy:
        toy.train(6)
    start_run(other)
    assert origin_of(folder)[0] == "toy"
    with pytest.raises(RefusedError, match=r"two runs with the name toy.*isles export.*empty checkpoint folder"):
        other.make(checkpoint_dir=folder).learner.start()
    [warning] = other.status().warnings
    assert (warning.name, warning.subject) == ("run.duplicated", "us-0")
    with mine.make(checkpoint_dir=folder) as toy:
        assert toy.learner.num_steps == 6


def test_a_checkpoint_starts_no_run_in_an_empty_store(make_cluster: Callable[..., Any], tmp_path: Path) -> None:
    mine, empty = make_cluster(), make_cluster()
    folder = tmp_path / "checkpoint"
    with mine.make(checkpoint_dir=folder) as toy:
        toy.train(2)
    with pytest.raises(RefusedError, match=r"isles export.*empty checkpoint folder"):
        empty.make(checkpoint_dir=folder).learner.start()
    assert empty.status().run == ""


@pytest.mark.long
@pytest.mark.parametrize("role", ["worker", "outer", "evaluator"])
def test_client_is_refused_by_another_run_at_the_same_address(role: str, make_cluster: Callable[..., Any]) -> None:
    mine, other = make_cluster(), make_cluster()
    start_run(mine)
    start_run(other)
    connection = mine.connect(role, "us-7")
    connection._transport.close()
    connection._transport = other.transport.connect()
    connection.start()
    refusals: list[Any] = []
    while not refusals:
        refusals = [one for one in connection.poll(1.0) if isinstance(one, Refused)]
    assert refusals[0].code == "run"
    assert "two runs with the name toy" in refusals[0].text
    connection.close()
