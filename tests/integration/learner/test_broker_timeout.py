"""The limit on training without a broker."""

import math
import subprocess
import sys

import pytest
import torch

from isles.proto.errors import BrokerLostError, ConfigError, UsageError
from isles.proto.observability.logs import ListLogger
from isles.workers.learner.environment import FROM_ENV, resolve_broker_timeout
from isles.workers.learner.session import leader


@pytest.mark.long
@pytest.mark.parametrize("activity", ["training", "idle", "deterministic"])
def test_a_learner_without_a_broker_checkpoints_and_stops(make_cluster, tmp_path, monkeypatch, activity):
    monkeypatch.setattr(leader, "LEAVE_SECONDS", 0.0)
    cluster = make_cluster(is_deterministic=activity == "deterministic", overlap_steps=2.0)
    log, folder = ListLogger(), tmp_path / "own"
    with cluster.make(checkpoint_dir=folder, checkpoint_seconds=3600.0, log=log) as toy:
        cluster.kill_broker()
        toy.train(3)
        toy.learner.engine.options.broker_timeout_seconds = 0.2  # only now: a loaded machine may answer as slowly
        with pytest.raises(BrokerLostError, match=r"broker_timeout_seconds = 0\.2; its checkpoint keeps its work"):
            toy.train_until(lambda: activity == "idle" and any(toy.learner.flush(0.01) for _ in range(3000)))
        with pytest.raises(UsageError, match="has left"):
            toy.learner.step(1)
    assert log.events()[-1] == "broker.timed_out"
    cluster.start_broker()
    with cluster.make(checkpoint_dir=folder) as again:
        assert again.learner.num_steps == toy.num_tokens // 10
        assert torch.equal(again.values, toy.values)
    assert cluster.status().totals.tokens_merged == toy.num_tokens


def test_the_limit_comes_from_the_argument_or_the_variable(cluster, monkeypatch):
    assert resolve_broker_timeout(FROM_ENV) == math.inf
    monkeypatch.setenv("ISLES_WORKER__BROKER_TIMEOUT_SECONDS", "1800")
    assert cluster.make().learner.engine.options.broker_timeout_seconds == 1800
    assert cluster.make(broker_timeout_seconds=0).learner.engine.options.broker_timeout_seconds == math.inf
    for seconds in (-1, math.nan):
        with pytest.raises(ConfigError, match="0 for no limit"):
            cluster.make(broker_timeout_seconds=seconds)


def test_a_script_that_does_not_catch_the_error_exits_with_12():
    program = "from isles.proto.errors import BrokerLostError; raise BrokerLostError('lost')"
    assert subprocess.run([sys.executable, "-P", "-c", program], check=False).returncode == 12
