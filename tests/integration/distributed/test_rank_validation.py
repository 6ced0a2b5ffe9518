"""Validation by a learner with several ranks."""

import pytest
import torch
from integration.distributed.forms import Job
from integration.distributed.test_ranks import run

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def validate(folder, form):
    job = Job(form)
    with run(folder, interval_steps=100, num_fragments=1) as arguments, job.join(**arguments) as learner:
        first = job.values()
        job.train(2)
        own = job.values()
        with learner.validation(), torch.no_grad():
            assert job.values() == first != own
            job.model(torch.arange(4))  # FSDP keeps unsharded parameters after this
        assert job.values() == own
        job.train(2)


@pytest.mark.parametrize("form", ["ddp", "fsdp"])
def test_all_ranks_see_the_global_model_and_get_their_own_back(ranks, tmp_path, form):
    ranks(2).run(validate, tmp_path, form)


def judge_and_finish(folder):
    job = Job("ddp")
    with run(folder, interval_steps=100, num_fragments=1) as arguments:
        with job.join(**arguments) as learner:
            job.train(2)
            assert [learner.is_best(score - 2 * learner.data_rank * score) for score in (2, 3, 1)] == [1, 0, 1]
            learner.finish()
            assert learner.budget_reached
        assert learner.load_final_weights()
        assert learner.is_best(0)
        assert learner.data_rank or learner.is_best(-1), "the first rank may ask alone"
        learner.finish()


def test_all_ranks_get_the_leaders_verdict_and_end_on_the_final_weights(ranks, tmp_path):
    ranks(2).run(judge_and_finish, tmp_path)
