"""Users' own checkpoints, and the collective calls in a single process."""

import json

import pytest
import torch

from isles.proto.errors import RefusedError, UsageError


@pytest.mark.long
def test_an_old_state_resumes_the_counters_with_the_newest_parameters(make_cluster):
    cluster = make_cluster()
    with cluster.make() as first:
        first.train(3, cursor={2: 30})
        state = json.loads(json.dumps(first.learner.state_dict()))
        weights = {name: one.clone() for name, one in first.model.state_dict().items()}
        first.train_to(2)
    second = cluster.make("other")
    second.model.load_state_dict(weights)
    second.learner.load_state_dict(state)
    assert second.learner.state_dict() == state
    with second, cluster.make("fresh") as fresh:
        assert (second.learner.num_steps, second.learner.tokens) == (3, 30)
        assert second.learner.state_dict() == state
        assert torch.equal(second.values, fresh.values)
        with pytest.raises(UsageError, match="before start"):
            second.learner.load_state_dict(state)


def test_a_state_of_another_store_or_format_is_refused(make_cluster):
    with make_cluster().make() as toy:
        state = toy.learner.state_dict()
    other = make_cluster()
    for _ in ("without a run", "with a run of the same name"):
        learner = other.make().learner
        learner.load_state_dict(state)
        with pytest.raises(RefusedError):
            learner.start()
        with other.make("founder"):
            pass
    with pytest.raises(UsageError, match="tokens"):
        other.make().learner.load_state_dict(state | {"tokens": -1})


def test_a_single_process_answers_the_collective_calls(cluster):
    stops = []
    with cluster.make(should_stop=lambda: bool(stops)).learner as learner:
        assert (learner.data_rank, learner.data_world_size, learner.stop_requested) == (0, 1, False)
        assert learner.broadcast({1: (2, b"3")}) == {1: [2, b"3"]}
        stops.append(True)
        learner.poll()
        assert learner.stop_requested
        stops.clear()
        assert learner.stop_requested
