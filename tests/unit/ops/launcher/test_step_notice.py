"""The number of optimizer steps, as a worker logs it and as `isles up` announces it."""

from types import SimpleNamespace

import pytest

from isles.ops.launcher.step_notice import StepNotice
from isles.ops.settings import section_models
from isles.proto.config.loader import Override, resolve
from isles.proto.messages import Status
from isles.proto.observability.logs import ListLogger
from isles.proto.run.record import Budget
from isles.workers.learner.sync.short_run import STEPS_MIN, Batching, StepCount
from isles.workers.trainer.tasks.adapter import as_task
from isles.workers.trainer.training.step_count import log_steps

BUDGET = Budget(tokens=60_000)


def status(progress=0.0, steps=0, scale_max=1.0):
    learners = [SimpleNamespace(is_live=True, steps=steps, tokens=500 * steps, scale_max=scale_max if steps else 0.0)]
    sync = SimpleNamespace(interval_steps=30)
    return Status.model_construct(progress=progress, learners=learners, sync=sync, fragments=range(4), sites=())


def logged(settings, budget, num_ranks=1):
    config = resolve(section_models(), flags=[Override(key, value, "a flag") for key, value in settings.items()])
    task, logger = SimpleNamespace(tokens_per_batch=100, tokens_per_epoch=2000, settings={}), ListLogger()
    log_steps(config, as_task(task), budget, num_ranks, logger)
    return {event: fields for _, event, fields in logger.records}


def test_a_step_holds_all_ranks_and_accumulated_batches():
    events = logged({"worker.gradient_accumulation": "3"}, BUDGET, num_ranks=2)
    assert list(events) == ["steps.planned"]
    assert (events["steps.planned"]["tokens_per_step"], events["steps.planned"]["num_steps"]) == (600, 100)


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ({"task.model": "base"}, "--epochs 3 "),
        ({"run.epochs": "1"}, "--epochs 3 "),
        ({"task.model": "base", "run.tokens": "2000"}, "--tokens 5000 "),
    ],
)
def test_a_short_run_gets_advice_in_the_unit_of_its_budget(settings, remedy):
    text = logged(settings, Budget(tokens=2000))["steps.few"]["text"]
    assert text.startswith("20 optimizer steps are too few")
    assert remedy in text


@pytest.mark.parametrize("tokens_per_step", [1, 7, 213, 4096, 1_000_003])
@pytest.mark.parametrize("tokens_per_epoch", [0, 999, 10**9])
def test_the_advised_budget_is_enough_and_not_far_more(tokens_per_step, tokens_per_epoch):
    advised = float(StepCount(Budget(tokens=1), tokens_per_step, tokens_per_epoch).warning.split("--")[1].split()[1])
    count = StepCount(Budget(tokens=round(advised * (tokens_per_epoch or 1))), tokens_per_step)
    assert STEPS_MIN <= count.num_steps < 2 * STEPS_MIN
    assert not count.warning


def test_the_steps_of_all_workers_are_announced_once_and_after_a_raised_budget():
    notice, sizes = StepNotice(0), {"a": 200, "b": 200}
    assert notice.poll(BUDGET, "ab", {"a": 200}, None) == []
    assert notice.poll(BUDGET, "ab", sizes, None) == [
        "the run has about 300 optimizer steps of 200 tokens, 150 for each of 2 workers"
    ]
    assert notice.poll(BUDGET, "ab", sizes, status(0.5, 9)) == []
    assert notice.poll(Budget(tokens=120_000), "ab", sizes, status(0.25, 9)) == [
        "the run has about 600 optimizer steps of 200 tokens, 450 still to go, 225 for each of 2 workers"
    ]


def test_a_late_host_with_more_gpus_corrects_the_count():
    notice = StepNotice(30_000)
    assert "120 optimizer steps" in notice.poll(BUDGET, "ab", {"a": 500}, status(steps=1))[0]
    line, warning = notice.poll(BUDGET, "ab", {"a": 500, "b": 3500}, status(steps=1))
    assert line == "the run has about 30 optimizer steps of 500 to 3,500 tokens, 15 for each of 2 workers"
    assert "--epochs 7 " in warning


def test_a_budget_in_rounds_is_counted_from_the_sync_interval():
    [line] = StepNotice(0).poll(Budget(rounds=40), "ab", {"a": 8, "b": 8}, status())
    assert line == "the run has about 600 optimizer steps of 8 tokens, 300 for each of 2 workers"


@pytest.mark.parametrize(
    ("num_steps", "batching", "advice"),
    [
        (
            48,
            Batching(4),
            "For 24 on the same data, use --batch-size 1. For at least 50, also use --epochs 3 or more, or add data.",
        ),
        (200, Batching(4), "For 50 on the same data, use --batch-size 2."),
        (200, Batching(4, 8), "For 50 on the same data, use --gradient-accumulation 4."),
        (120, Batching(4, 2), "For 60 on the same data, use --batch-size 2 --gradient-accumulation 1."),
        (200, Batching(1), "For at least 50, use --epochs 2 or more, or add data."),
    ],
)
def test_few_steps_for_each_worker_get_the_flags_to_paste(num_steps, batching, advice):
    workers = "abcdefgh"
    sizes, flags = dict.fromkeys(workers, BUDGET.tokens // num_steps), dict.fromkeys(workers, batching)
    _, warning = StepNotice(BUDGET.tokens).poll(BUDGET, workers, sizes, status(steps=1), flags)
    problem = f"{num_steps // 8} optimizer steps for each of 8 workers are too few to learn much."
    assert warning == f"warning: {problem} {advice}"


def test_a_smaller_batch_is_not_advised_where_it_adds_no_steps_or_no_worker_shares_them():
    for count in (StepCount(Budget(rounds=8), 0.5, 0, 2, Batching(4)), StepCount(BUDGET, 6000, 0, 1, Batching(4))):
        assert "too few" in count.warning
        assert "--batch-size" not in count.warning


@pytest.mark.parametrize(
    ("tokens_per_step", "scale_max", "advice"),
    [
        (500, 3.9, "For 60 on the same data, use --batch-size 2."),
        (500, 4.0, None),
        (2000, 4.0, "30 optimizer steps are too few to learn much. For at least 50, use --tokens 100000 or more."),
    ],
)
def test_a_smaller_batch_is_advised_only_if_step_scaling_falls_short(tokens_per_step, scale_max, advice):
    notice = StepNotice(0)
    sizes, flags = dict.fromkeys("abcd", tokens_per_step), dict.fromkeys("abcd", Batching(4))
    [line] = notice.poll(BUDGET, "abcd", sizes, status(), flags)
    assert line.startswith("the run has about")
    trained = status(steps=1, scale_max=scale_max)
    warnings = notice.poll(BUDGET, "abcd", sizes, trained, flags)
    assert [warning.endswith(advice) for warning in warnings] == ([True] if advice else [])
    assert notice.poll(BUDGET, "abcd", sizes, trained, flags) == []


def test_a_script_whose_steps_are_scaled_keeps_its_batch():
    assert StepNotice(0).poll_script(BUDGET, "abcd", status(steps=3, scale_max=13)) == []
    [warning] = StepNotice(0).poll_script(Budget(tokens=10_000), "abcd", status(steps=3, scale_max=13))
    assert warning.endswith("are too few to learn much. For at least 50, raise the budget to 25,000 tokens.")


def test_copies_of_a_script_are_told_once_what_to_lower():
    notice = StepNotice(0)
    assert notice.poll_script(BUDGET, "abcd", status(steps=1)) == []
    [warning] = notice.poll_script(BUDGET, "abcd", status(steps=3))
    assert warning.endswith("For 60 on the same data, divide the script's batch size or gradient accumulation by 2.")
    assert notice.poll_script(BUDGET, "abcd", status(steps=4)) == []


def test_a_run_that_added_workers_make_short_is_warned_then():
    built_in, script, sizes = StepNotice(0), StepNotice(0), dict.fromkeys("abcd", 500)
    assert len(built_in.poll(BUDGET, "ab", sizes, None)) == 1
    assert "30 optimizer steps for each of 4 workers" in built_in.poll(BUDGET, "abcd", sizes, status(steps=1))[1]
    assert script.poll_script(BUDGET, "ab", status(steps=3)) == []
    assert script.poll_script(BUDGET, "abcd", status(progress=1.0, steps=3)) == []
    assert "30 optimizer steps for each of 4 workers" in script.poll_script(BUDGET, "abcd", status(steps=3))[0]


def test_the_first_notice_states_the_length_of_the_warm_up():
    notice = StepNotice(0)
    notice.warmup_fraction = 0.05
    assert notice.poll(BUDGET, "a", {"a": 200}, None)[0].endswith("; the warm-up takes 15 of the 300")
    assert "warm-up" not in notice.poll(Budget(tokens=9000), "a", {"a": 200}, None)[0]


def test_the_warm_up_is_planned_without_the_digest_of_the_weights(monkeypatch):
    task = as_task(SimpleNamespace(tokens_per_batch=100, tokens_per_epoch=2000, settings={"warmup_fraction": 0.1}))
    monkeypatch.setattr(type(task), "shared_settings", property(lambda _: pytest.fail("it downloads the weights")))
    log_steps(resolve(section_models()), task, BUDGET, 1, logger := ListLogger())
    assert logger.records[0][2]["text"].endswith("The warm-up takes 60 of them.")
