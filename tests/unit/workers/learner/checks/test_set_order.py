import ast
import os
import subprocess
import sys

import pytest

from isles.workers.learner.checks import set_order, user_code
from isles.workers.learner.checks.set_order import ordering_lines


@pytest.mark.parametrize(
    "source",
    [
        "classes = list(set(labels))",
        "classes = set(labels); ids = {name: number for number, name in enumerate(classes)}",
        "classes = [*{row.label for row in rows}]",
        "self.words = set(); index = dict(zip(self.words, count()))",
        "columns = [name for name in set(frame) - {'label'}]",
        "vocabulary = ''.join(set(first).union(second))",
        "for name in frozenset(labels): ids[name] = len(ids)",
    ],
)
def test_code_that_takes_the_order_of_a_set_is_found(source):
    assert ordering_lines(ast.parse(f"import torch\n{source}")) == [2]


@pytest.mark.parametrize(
    "source",
    [
        "characters = sorted(list(set(text)))",
        "count = len(set(labels))",
        "both = {*set(first), *set(second)}",
        "seen = set(); seen.update(rows); is_new = [row not in seen for row in rows]",
        "lower = {name.lower() for name in set(names)}",
        "classes = list(dict.fromkeys(labels))",
    ],
)
def test_other_uses_of_a_set_are_not(source):
    assert ordering_lines(ast.parse(source)) == []


@pytest.mark.long
def test_a_line_in_an_imported_module_is_named_and_the_order_follows_the_hash_seed(tmp_path):
    (tmp_path / "labels.py").write_text("def classes(names):\n    return list(set(names))\n")
    (tmp_path / "train.py").write_text(
        f"import labels, json, runpy\nfound = runpy.run_path({set_order.__file__!r})\n"
        f"find_line = runpy.run_path({user_code.__file__!r})['find_line']\n"
        "print(found['set_order'](), find_line(found['ordering_lines']))"
    )
    command = [sys.executable, "-S", str(tmp_path / "train.py")]
    first, again, other = (
        subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": seed}, text=True) for seed in "112"
    )
    assert first == again != other
    assert first.endswith(f"{tmp_path / 'labels.py'}:2\n")
