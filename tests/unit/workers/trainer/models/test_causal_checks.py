"""Only a model's own refusal of text counts against the model."""

import pytest

from isles.proto.errors import UsageError
from isles.workers.trainer.tasks.discovery import load_task

ERRORS = [RuntimeError("CUDA error: unspecified launch failure"), ValueError("a library cannot reach its server")]


@pytest.fixture
def failing(tiny_model, chat_file):
    def make(error, **settings):
        def fail(*_):
            raise error

        task = load_task("hf", {"model": str(tiny_model()), "data": str(chat_file()), **settings})
        model = task.build_model(1)
        model.model.norm.register_forward_hook(fail)
        return task, model

    return make


@pytest.mark.long
@pytest.mark.parametrize("error", ERRORS, ids=repr)
def test_an_unexpected_error_is_raised_as_it_is(failing, error):
    task, model = failing(error)
    with pytest.raises(type(error)) as raised:
        task.inspect(model)
    assert raised.value is error


def test_a_run_from_before_these_checks_only_logs_it(failing):
    task, model = failing(ERRORS[0], model_version=1)
    assert "a trial with a few tokens failed (RuntimeError: CUDA error" in task.inspect(model)[0]


def test_a_model_that_rejects_its_input_is_refused(tiny_model, chat_file):
    task = load_task("hf", {"model": str(tiny_model()), "data": str(chat_file())})
    model = task.build_model(1)
    model.register_forward_pre_hook(lambda *_: ((), {}), with_kwargs=True)
    with pytest.raises(UsageError, match=r"does not run on text alone \(ValueError: You must specify"):
        task.inspect(model)
