"""The source of a loop over whole epochs shows the changes that would reach only one worker."""

import ast
from textwrap import indent

import pytest

from isles.workers.learner.checks.epoch_changes import changing_lines, single_epoch_lines

RATE = "optimizer.param_groups[0]['lr']"


def parse(body, stop="args.epochs"):
    return ast.parse(f"for epoch in learner.epochs({stop}):\n{indent(body, '    ')}\n    train(mixup, decay)")


@pytest.mark.parametrize(
    "body",
    [
        "if epoch == 5: mixup = None",
        "if epoch == args.epochs - 10: data.mosaic = False",
        "if epoch + 1 == args.epochs // 2: mixup = None",
        f"if epoch in (30, 60): {RATE} = 0.01",
        "if epoch % 30 == 0:\n    for group in optimizer.param_groups: group['lr'] *= 0.1",
        f"if epoch < 5: {RATE} = epoch / 50",
        f"{RATE} *= 0.9",
        "decay *= 0.9",
        f"{RATE} = {RATE} * 0.9",
        "if epoch == 3 or epoch == 30: model.head.requires_grad = False",
    ],
)
def test_a_change_that_later_epochs_need_is_found(body):
    assert changing_lines(parse(body))


@pytest.mark.parametrize(
    "body",
    [
        "if epoch >= 5: mixup = None",
        "if epoch == 5: mixup = None\nelse: mixup = 0.2",
        "if epoch == args.epochs - 1: decay = evaluate()",
        "if epoch % 5 == 0 or epoch == args.epochs - 1: decay = evaluate()",
        "if (epoch + 1) % args.period == 0: log['lr'] = decay = evaluate()",
        "if epoch == 0 or loss < decay: decay = loss",
        "if epoch in args.saved:\n    path = name(epoch)\n    torch.save(model, path)",
        f"if epoch < 5: {RATE} = epoch / 50\nelse: {RATE} = 0.1",
        f"{RATE} = 0.1\nif epoch < 5: {RATE} = epoch / 50",
        f"{RATE} = 0.1\nif epoch >= 5: {RATE} *= 0.1",
        "total = evaluate()\ntotal /= len(loader)",
        "if epoch == 0: print(sum(p.numel() for p in model.parameters()))\nnorms = [p.norm() for p in weights]",
        "if epoch == 0:\n    with open(log) as decay: decay.write(header)",
        "if epoch in (3, 6): path = name(epoch)\npath = 'last.pt'\ntorch.save(model, path)",
    ],
)
def test_a_value_that_follows_from_the_epoch_is_allowed(body):
    assert not changing_lines(parse(body))


@pytest.mark.parametrize(
    ("test", "stop", "is_single"),
    [("epoch == 5", "10", True), ("epoch == 9", "10", False), ("epoch == N", "1, N + 1", False)],
)
def test_the_last_epoch_is_no_single_one(test, stop, is_single):
    assert bool(single_epoch_lines(parse(f"if {test}: freeze()", stop))) == is_single


def test_a_test_of_one_epoch_explains_no_change_in_another():
    tree = parse("if epoch == 0: print('start')")
    assert [bool(single_epoch_lines(tree, epoch)) for epoch in (0, 5)] == [True, False]


def test_a_function_that_is_never_called_changes_nothing():
    helper = f"def adjust(epoch):\n    if epoch == 30: {RATE} = 0.01\n"
    found = [
        changing_lines(ast.parse(f"{helper}for epoch in learner.epochs(9): {one}(epoch)"))
        for one in ("print", "adjust")
    ]
    assert found == [[], [2]]
