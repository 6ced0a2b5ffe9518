"""A script that counts its patience by `is_best` is found before the run starts."""

import ast

import pytest

from isles.workers.learner.checks.patience import patience_lines


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("bad = 0 if learner.is_best(loss) else bad + 1", [1]),
        ("if learner.is_best(loss):\n    save()\nelse:\n    bad += 1", [1]),
        ("better = learner.is_best(loss)\nif not better:\n    lr /= 4", [2]),
        ("if learner.is_best(loss):\n    saves += 1\nelse:\n    print(loss)", []),
        ("bad = 0 if loss < best else bad + 1\nif learner.is_best(loss):\n    save()", []),
    ],
)
def test_only_a_count_of_the_worse_scores_is_found(source, lines):
    assert patience_lines(ast.parse(source)) == lines
