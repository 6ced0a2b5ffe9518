"""A rate or a save by this worker's index in a shared epoch is found before the run starts."""

import ast
from importlib.util import module_from_spec, spec_from_file_location
from types import SimpleNamespace

import pytest

from isles.workers.learner.checks.own_index import drawing_loop_refusal, indexed_rate_lines, last_batch_save_lines

SCRIPT = """def adjust(optimizer, position, note=0):
    optimizer.param_groups[0]['lr'] = 1 - position
loader = learner.share(loader)
last = len(loader) - 1
for epoch in learner.epochs(8):
    for i, batch in {batches}:
        position = epoch + i / len(loader)
        {line}
"""
SAVE = "torch.save(model.state_dict(), 'last.pt')"


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("optimizer.param_groups[0]['lr'] = 1 - position / 8", ([8], [])),
        ("adjust(optimizer, position)", ([2], [])),
        ("adjust(optimizer, epoch, note=i)", ([], [])),
        ("if i % 4 == 0: adjust(optimizer, learner.step_number)", ([], [])),
        ("scheduler.step(position)", ([], [])),
        (f"if i + 1 == len(loader): {SAVE}", ([], [8])),
        (f"if i % 100 == 0 or i == last: {SAVE}", ([], [8])),
        (f"if (epoch * len(loader) + i) % 100 == 0: {SAVE}", ([], [])),
        ("if i == last: optimizer.step()", ([], [])),
    ],
)
def test_only_what_follows_the_workers_own_index_is_found(line, found):
    def find(batches):
        tree = ast.parse(SCRIPT.format(batches=batches, line=line))
        return indexed_rate_lines(tree), last_batch_save_lines(tree)

    assert find("enumerate(tqdm(loader))") == found
    assert find("learner.enumerate(loader)") == find("enumerate(other)") == ([], [])


ENGINE = """def train(loader, epoch):
    for i, batch in {batches}:
        if i % 2 == 0:
            schedule.adjust(None, {position})
        return batch
"""


@pytest.mark.parametrize(
    ("batches", "position", "is_refused"),
    [
        ("enumerate(one for one in loader)", "epoch + i / 10", True),
        ("enumerate(loader)", "epoch, note=i", False),
        ("learner.enumerate(loader)", "epoch + i / 10", False),
    ],
)
def test_the_loop_that_draws_a_batch_is_followed_into_other_modules(
    tmp_path, monkeypatch, batches, position, is_refused
):
    monkeypatch.setattr(
        "isles.workers.learner.checks.own_index.find_line",
        lambda finder: finder(ast.parse(SCRIPT.format(batches="()", line=""))),
    )
    (path := tmp_path / "engine.py").write_text(ENGINE.format(batches=batches, position=position))
    other = SimpleNamespace(enumerate=enumerate, adjust=lambda *_, **__: None)
    engine = module_from_spec(spec := spec_from_file_location("engine", path))
    engine.learner = engine.schedule = other
    spec.loader.exec_module(engine)
    assert ("engine.py:2 sets the learning rate" in engine.train(iter(drawing_loop_refusal, None), 0)) == is_refused


@pytest.mark.parametrize(
    ("test", "call", "is_refused"),
    [
        ("i == len(loader) - 1", "torch.save(model, path)", True),
        ("i == len(loader) - 1", "save_checkpoint(model)", True),
        ("(i + 1) % 4 == 0 or i + 1 == len(loader)", "optimizer.step(); save(model)", False),
    ],
)
def test_a_save_is_refused_if_only_the_last_batch_reaches_it(test, call, is_refused):
    source = f"loader = learner.share(loader)\nfor i, batch in enumerate(loader):\n    if {test}: {call}"
    assert bool(last_batch_save_lines(ast.parse(source))) == is_refused
