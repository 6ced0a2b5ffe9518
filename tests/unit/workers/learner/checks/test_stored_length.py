"""A mean of one worker's batches over the whole epoch's length is found before the run starts."""

import ast

import pytest

from isles.workers.learner.checks.stored_length import stored_length_faults

SCRIPT = """def main():
    loader = learner.share(DataLoader(rows, 8))
    {store}
    for epoch in learner.epochs(8):
        total, losses = 0, []
        for index, batch in enumerate(loader):
            {add}
        {mean}
"""
MEAN = {"store": "n = len(loader)", "add": "total += train(batch)", "mean": "print(total / n)"}
EVALUATION = "with torch.no_grad():\n            for batch in loader: total += score(batch)\n        print(total / n)"


def faults(**change):
    return stored_length_faults(ast.parse(SCRIPT.format(**MEAN | change)))


@pytest.mark.parametrize(
    ("change", "written"),
    [
        ({}, "len(loader)"),
        ({"mean": "total /= float(n)"}, "len(loader)"),
        ({"mean": "print(100 * total.item() / (n * 8))"}, "len(loader)"),
        ({"add": "losses.append(train(batch))", "mean": "print(sum(losses) / n)"}, "len(loader)"),
        ({"add": "pass", "mean": "own = [train(one) for one in loader]\n        print(sum(own) / n)"}, "len(loader)"),
        ({"add": "total += train(batch) / n", "mean": "pass"}, "len(loader)"),
        ({"store": "n = len(loader.dataset)"}, "len(loader.dataset)"),
        ({"store": "n = len(rows)"}, "len(loader.dataset)"),
        ({"mean": "print(total / len(rows))"}, "len(loader.dataset)"),
    ],
    ids=str,
)
def test_a_mean_over_the_whole_length_is_found_with_the_divisor_to_write(change, written):
    [fault] = faults(**change)
    assert f"Divide by `{written}`" in fault.text


@pytest.mark.parametrize(
    "change",
    [
        {"mean": "print(total / len(loader), total / len(loader.dataset))"},
        {"store": "n = len(held_out)"},
        {"mean": "n = len(loader); print(total / n)"},
        {"mean": "print(learner.step_number / n, seconds / n)"},
        {"add": "scheduler.step(epoch + index / n)"},
        {"add": "loss = error(batch); loss += divergence / n", "mean": "pass"},
        {"mean": "total = evaluate(loader); print(total / n)"},
        {"add": "train(batch)", "mean": EVALUATION},
    ],
    ids=str,
)
def test_other_divisions_are_left_alone(change):
    assert not faults(**change)
