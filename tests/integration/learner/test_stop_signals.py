"""Without a handler of the script, a signal makes `Learner` submit, save and exit."""

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from isles.proto.errors import ConfigError
from isles.workers.learner.stop.signals import DEFAULT_HANDLERS

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def default_handlers():
    before = {number: signal.signal(number, handler) for number, handler in DEFAULT_HANDLERS.items()}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


def handlers():
    return {number: signal.getsignal(number) for number in DEFAULT_HANDLERS}


def send(number):
    assert handlers()[number] != DEFAULT_HANDLERS[number], "the signal would end pytest"
    signal.raise_signal(number)


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
def test_the_next_step_submits_saves_and_exits(make_cluster, tmp_path, number, code):
    cluster = make_cluster()
    with cluster.make(checkpoint_dir=tmp_path / "own") as toy:
        toy.train(2)
        send(number)
        with pytest.raises(SystemExit) as raised:
            toy.train(5)
    assert (raised.value.code, cluster.status().totals.tokens_merged, handlers()) == (code, 30, DEFAULT_HANDLERS)
    assert isinstance(raised.value, KeyboardInterrupt) == (number == signal.SIGINT)
    with cluster.make(checkpoint_dir=tmp_path / "own") as again:
        assert again.learner.num_steps == 3
        assert torch.equal(again.optimizer.state[again.model[0].bias]["step"], torch.tensor(3.0))


@pytest.mark.parametrize("method", ["flush", "drain", "load_final_weights", "close"])
def test_a_signal_after_the_last_step_is_not_swallowed(make_cluster, method):
    with make_cluster().make() as toy:
        toy.train()
        send(signal.SIGTERM)
        with pytest.raises(SystemExit, match="143"):
            getattr(toy.learner, method)()


def test_a_script_that_catches_ctrl_c_goes_on_to_its_end(make_cluster):
    with make_cluster().make() as toy:
        send(signal.SIGINT)
        with pytest.raises(KeyboardInterrupt):
            toy.train()
        assert not toy.learner.load_final_weights()
        toy.learner.drain()


def test_a_second_ctrl_c_acts_at_once(cluster):
    with cluster.make():
        send(signal.SIGINT)
        with pytest.raises(KeyboardInterrupt):
            send(signal.SIGINT)


def test_the_handler_of_a_script_stays_in_charge(make_cluster):
    received = []
    signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
    with make_cluster().make(should_stop=lambda: bool(received)) as toy:
        send(signal.SIGTERM)
        toy.train(2)
        assert toy.learner.stop_requested


def test_a_learner_that_another_thread_has_closed_holds_no_signal_back(cluster):
    with cluster.make() as toy, ThreadPoolExecutor(1) as pool:
        pool.submit(toy.learner.close).result()
        with pytest.raises(KeyboardInterrupt):
            send(signal.SIGINT)
    assert handlers() == DEFAULT_HANDLERS


def saved_steps(cluster, folder, name):
    with cluster.make(name, checkpoint_dir=folder / name) as again:
        return again.learner.num_steps


@pytest.mark.parametrize("is_interleaved", [False, True])
def test_every_learner_of_a_thread_is_saved_between_its_steps(make_cluster, tmp_path, is_interleaved):
    clusters = {"a": make_cluster(), "b": make_cluster()}
    first, second = (one.make(name, checkpoint_dir=tmp_path / name) for name, one in clusters.items())

    def train():
        with first, second:
            first.train(2)
            second.train(2)
            send(signal.SIGTERM)
            if is_interleaved:  # the first learner must not cut the second's step in two
                second.optimizer.step()
            first.train()
            second.learner.step(tokens=10)

    with pytest.raises(SystemExit, match="143"):
        train()
    assert handlers() == DEFAULT_HANDLERS
    assert [saved_steps(one, tmp_path, name) for name, one in clusters.items()] == [3, 2 + is_interleaved]


def test_a_checkpoint_that_cannot_be_stored_is_reported_with_its_exit_code(make_cluster, tmp_path, capsys):
    with make_cluster().make(checkpoint_dir=tmp_path / "own") as toy:
        toy.train()
        toy.optimizer.state[toy.model[0].bias]["lock"] = object()
        send(signal.SIGTERM)
        with pytest.raises(SystemExit) as raised:
            toy.train()
    assert raised.value.code == ConfigError.exit_code
    assert "ConfigError" in capsys.readouterr().err


@pytest.mark.parametrize("is_in_step", [False, True])
def test_an_error_of_the_script_is_printed_and_only_a_whole_step_is_saved(make_cluster, tmp_path, capsys, is_in_step):
    cluster = make_cluster()

    def train():
        with cluster.make("a", checkpoint_dir=tmp_path / "a", checkpoint_seconds=600) as toy:
            toy.train(2)
            send(signal.SIGTERM)
            if is_in_step:
                toy.optimizer.step()
            raise RuntimeError("the pool is broken")

    with pytest.raises(SystemExit, match="143"):
        train()
    assert "RuntimeError: the pool is broken" in capsys.readouterr().err
    assert (tmp_path / "a/checkpoint.json").exists() != is_in_step
