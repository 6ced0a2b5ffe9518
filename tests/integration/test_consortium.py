"""A consortium from the invite to the summary, on real processes."""

import json
import os
import signal
import sys

import pytest

from isles.ops.admin.reconfigure import read_record
from support.text_classifiers import save_classifier, write_table
from support.wait import WAIT_SECONDS, until


def write_corpus(folder):
    folder.mkdir()
    for number in range(20):
        lines = [f"{line * number}: Pack my box with five dozen liquor jugs, and then QUIZ me!\n" for line in range(60)]
        (folder / f"{number}.txt").write_text("".join(lines))
    return folder


@pytest.mark.long
@pytest.mark.timeout(600)
def test_two_sites_wait_for_each_other_survive_a_kill_and_validate_the_final_model(small_run, tmp_path):
    run = small_run
    flags = ("--private-data", "--min-sites=2", "--workers=us=2", "--relays", "--save-best", "--keep-history")
    up = run.begin(*flags, "--tokens=40k", "--step-seconds=0.15")
    until(lambda: run.count("us-0", "sites.awaited") and run.count("us-1", "sites.awaited"), "the wait", [up])
    run.read_until(up, "waiting for 1 more site to join")
    invited = run.isles("invite", run.run_dir, "--region=eu", "--name=eu", "--host=127.0.0.1")
    assert invited.returncode == 0, invited.stderr
    waiting = json.loads(run.isles("status", run.run_dir, "--json").stdout)
    assert (waiting["sites_awaited"], [site["num_live"] for site in waiting["sites"]]) == (1, [2])
    assert not run.count("us-0", "learner.joined") + run.count("us-1", "learner.joined")

    own_data = f"--task.corpus={write_corpus(tmp_path / 'eu-data')}"
    guest = run.spawn("worker", "--invite=eu.invite", own_data, "--step-seconds=0.15", "--log-file=guest.jsonl")

    def contributors():
        return {event["learner"] for event in run.events("broker") if event["event"] == "contribution.accepted"}

    until(lambda: len(contributors()) == 3, "a contribution of each worker", [up, guest])
    until(lambda: run.count("broker", "round.committed") >= 4, "some rounds", [up, guest])
    os.kill(run.pid("us-1"), signal.SIGKILL)
    others = (run.pid("us-0"), guest.pid)
    for pid in others:  # or they might finish the run before the restart is over
        os.kill(pid, signal.SIGSTOP)
    try:
        until(lambda: run.count("us-1", "learner.joined") == 2, "the killed worker to return", [up, guest])
    finally:
        for pid in others:
            os.kill(pid, signal.SIGCONT)

    output, _ = up.communicate(timeout=WAIT_SECONDS)
    summary = run.finish(up)
    assert guest.wait(WAIT_SECONDS) == 0
    assert summary["restarts_by_process"] == {"us-1": 1}
    for text in ("weighted mean", "worst site: eu"):
        assert text in output
    eu, us = summary["sites"]
    assert [(site["site"], site["num_workers"], site["is_final"]) for site in (eu, us)] == [
        ("eu", 1, True),
        ("us", 2, True),
    ]
    losses = {site["site"]: site["validation"]["loss"] for site in (eu, us)}
    assert losses["us"] == pytest.approx(summary["val_loss_last"])  # the evaluator has the data of this site
    assert losses["us"] < losses["eu"] < summary["val_loss_first"] - 1

    def mean(by_site):
        total = sum(site["num_examples"] * by_site[site["site"]] for site in (eu, us))
        return total / (eu["num_examples"] + us["num_examples"])

    assert summary["site_mean"]["metrics"]["loss"] == pytest.approx(mean(losses))
    best = json.loads((run.run_dir / "models" / "best" / "validation.json").read_text())
    assert best["validation_loss"] == pytest.approx(mean(best["site_losses"]))
    assert best["validation_loss"] <= mean(losses) + 1e-6
    for command in ("check", "replay"):
        result = run.isles(command, run.run_dir)
        assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.soak
def test_an_epoch_covers_both_sites_and_the_labels_are_the_operators(small_run, tmp_path, start_together):
    start_together(2)
    run, small = small_run, write_table(tmp_path / "eu.csv", {"tool": "saw"})
    checks = write_table(tmp_path / "checks.csv", {"animal": "owl", "colour": "teal"})
    task = (f"--model={save_classifier(tmp_path / 'base')}", f"--data={write_table(tmp_path / 'us.csv')}", "--epochs=2")
    sites = ("--private-data", "--workers=us=1,eu=1", f"--set=worker.eu-0.data={small}", f"--eval-data={checks}")
    summary = run.finish(run.start(*task, *sites, "--no-evaluator", "--step-seconds=0.3"))
    assert run.contributors() == {"us-0", "eu-0"}
    record = read_record(run.run_dir / "store")
    sizes = [site["num_examples"] for site in summary["sites"]]
    assert len(sizes) == 2
    rows = [site["validation"]["num_examples"] for site in summary["sites"]]
    assert rows == [40 - sizes[0], 80]  # the site with its own data holds rows out, and the other uses --eval-data
    assert summary["tokens_merged"] >= record.budget.tokens == 2 * sum(sizes)
    assert float((run.run_dir / "tokens_per_epoch").read_text()) == sum(sizes)
    exported = json.loads((run.run_dir / "model" / "config.json").read_text())
    assert list(exported["id2label"].values()) == ["animal", "colour", "tool"]

    again = run.isles("up", run.run_dir, "--epochs=2")
    assert again.returncode == 0, again.stderr
    assert read_record(run.run_dir / "store") == record


SITE_SCRIPT = """
import pathlib, time, torch
from isles import Learner

model = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(4)))
optimizer = torch.optim.AdamW(model.parameters())
with Learner(model, optimizer, private_data=True, num_examples=100, batch_size=4) as learner:
    while not learner.budget_reached:
        if pathlib.Path(f"{learner.name}.broken").exists():
            raise ValueError("a column is missing")
        model(torch.randn(4, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        learner.step(tokens=4)
        time.sleep(1 if any(pathlib.Path().glob("*.broken")) else 0.05)
"""


@pytest.mark.soak
@pytest.mark.timeout(300)
def test_a_run_fails_without_one_of_its_sites_until_that_returns_or_is_revoked(small_run, tmp_path):
    def up():
        flags = ("--workers=north=1,south=1", "--tokens=600", "--", sys.executable, "train.py")
        return small_run.isles("up", small_run.run_dir, *flags)

    (tmp_path / "train.py").write_text(SITE_SCRIPT)
    (broken := tmp_path / "south-0.broken").touch()
    result = up()
    assert (result.returncode, "site south-0 has no worker left" in result.stderr) == (1, True), result.stderr

    broken.unlink()
    assert small_run.isles("invite", small_run.run_dir, "--region=eu", "--name=clinic").returncode == 0
    result = up()
    assert (result.returncode, "without the private data of clinic." in result.stderr) == (1, True), result.stderr
    assert small_run.contributors() == {"north-0", "south-0"}
    assert (small_run.run_dir / "model.safetensors").exists()

    assert small_run.isles("keys", "revoke", "clinic", "--keys", small_run.run_dir / "keys").returncode == 0
    result = up()
    assert result.returncode == 0, result.stderr
