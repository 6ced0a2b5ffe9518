"""A counter of one worker's steps that sets a limit or names a file is found before the run starts."""

import ast

import pytest

from isles.workers.learner.checks.step_counter import step_counter_faults

SCRIPT = """loader = worker.share(loader)
for epoch in tqdm(worker.epochs(8)):
    bar = tqdm(loader)
    for index, batch in enumerate(bar):
        {count}
        {use}
    {after}
"""
LIMIT = {"count": "done += 1", "use": "if done >= limit: break", "after": "pass"}


def faults(**change):
    return step_counter_faults(ast.parse(SCRIPT.format(**LIMIT | change)))


def test_the_refusal_has_the_line_to_write():
    [(line, text)] = faults()
    assert line == 6
    assert "Replace line 5 with `done = worker.step_number`" in text


@pytest.mark.parametrize(
    "change",
    [
        {"count": "if accelerator.sync_gradients: done += 1"},
        {"count": "if index % 4 == 3: optimizer.step(); done += 1"},
        {"use": "if args.limit is not None and done + 1 > args.limit: return"},
        {"use": "if is_bad or limit <= done: worker.finish()"},
        {"use": "pass", "after": "if done == limit: break"},
        {"use": "torch.save(state, f'step_{done}.pt')"},
        {"use": "name = 'step-%d' % done; folder = os.path.join(out, name); model.save_pretrained(folder)"},
        {"use": "(out / str(done)).mkdir()"},
        {"use": "pass", "after": "open('{}.json'.format(done), 'w')"},
    ],
    ids=str,
)
def test_a_limit_or_a_name_is_found(change):
    assert len(faults(**change)) == 1


@pytest.mark.parametrize(
    "change",
    [
        {"count": "done = worker.step_number"},
        {"count": "if loss.isnan(): done += 1"},
        {"after": "done = 0"},
        {"use": "if done % 100 == 0: break"},
        {"use": "if done > 10 and loss > 100: break"},
        {"use": "if done >= 100: average.update()"},
        {"use": "print(f'step {done}'); log.write(f'{done}'); writer.add_scalar('loss', loss, done)"},
        {"use": "torch.save({'note': f'step {done}'}, 'last.pt')"},
        {"use": "torch.save(state, f'{worker.name}-{done}.pt')"},
        {"use": "result = evaluate(title=f'{done}'); np.save('result.npy', result)"},
        {
            "count": "pass",
            "use": "pass",
            "after": "for batch in held_out:\n        done += 1\n        if done > 5: break",
        },
    ],
    ids=str,
)
def test_other_counters_and_uses_are_left_alone(change):
    assert not faults(**change)


@pytest.mark.parametrize(("loop", "count"), [("learner.steps(9)", 1), ("learner.epochs(9)", 0), ("range(9)", 0)])
def test_the_loop_must_give_this_worker_a_share_of_the_passes(loop, count):
    assert len(step_counter_faults(ast.parse(f"for _ in {loop}:\n    done += 1\n    if done > 5: break"))) == count
