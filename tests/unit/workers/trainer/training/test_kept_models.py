"""A site that validates late does not destroy the best model of the others."""

from types import SimpleNamespace

import pytest
import torch

from isles.proto.messages import ReportInfo, SiteInfo, Status
from isles.proto.observability.logs import ListLogger
from isles.proto.run.record import Budget, Rollback, SyncSettings
from isles.workers.learner.comm.global_parameters import FragmentValues, GlobalParameters
from isles.workers.learner.comm.new_run import NewRun
from isles.workers.learner.settings import EvaluatorSettings
from isles.workers.learner.tensors.inspection import describe
from isles.workers.trainer.training import kept_models, saving
from isles.workers.trainer.training.best_at_sites import SiteJury, Verdict
from isles.workers.trainer.training.kept_models import KeptModels
from isles.workers.trainer.training.saved_models import read_best, trained_file


class Run:
    def __init__(self, folder):
        model, new_run = torch.nn.Linear(1, 1, bias=False), NewRun("run", SyncSettings(), Budget(tokens=99))
        self.folder, self.log, self.record = folder, ListLogger(), new_run.record(new_run.manifest(describe(model)))
        task = SimpleNamespace(exports_folder=False, pretrained=None)
        self.kept = KeptModels(self.record, task, model, EvaluatorSettings(save_dir=folder), self.log)

    def validate(self, number, evaluator=None, **losses):
        parameters = GlobalParameters(self.record, {0: FragmentValues(number, number, torch.zeros(1))})
        if evaluator:
            self.kept.keep_if_best(parameters, evaluator)
        reports = {site: ReportInfo.model_construct(versions={}, metrics={"loss": losses[site]}) for site in losses}
        self.kept.keep_if_best_at_sites(parameters, Verdict(reports, {"us": 0.8, "eu": 0.2}))

    @property
    def rounds(self):
        return {path.name: read_best(path).round for path in self.folder.glob("[!.]*")}


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


@pytest.mark.parametrize(
    ("number", "first", "then", "is_kept"),
    [
        (4, {"us": 2.78}, {"us": 3.59, "eu": 3.56}, True),
        (4, {"us": 2.78}, {"us": 2.7, "eu": 9.0}, False),
        (0, {"us": 2.78}, {"us": 3.59, "eu": 3.56}, False),
        (4, {"us": 2.78}, {"eu": 1.0}, True),
        (4, {"evaluator": 2.78}, {"evaluator": 3.59, "eu": 1.0}, True),
        (4, {"evaluator": 2.78}, {"evaluator": 2.0, "eu": 3.0}, False),
    ],
)
def test_a_trained_model_is_kept_unless_its_own_judges_prefer_the_new_one(run, number, first, then, is_kept):
    run.validate(number, **first)
    run.kept.recall_best(has_validated=True)
    run.validate(9, **then)
    assert run.rounds == {"best": 9} | ({"best-before-eu": 4} if is_kept else {})
    warnings = [fields["text"] for level, _, fields in run.log.records if level == "warning"]
    assert ["best-before-eu" in text for text in warnings] == [True] * is_kept


def test_a_site_that_is_new_twice_displaces_two_models(run):
    for number, us, eu in [(1, 2, None), (2, 4, 4), (3, 3, None), (4, 5, 5)]:
        run.validate(number, us=us, eu=eu)
    assert run.rounds == {"best-before-eu": 1, "best-before-eu-3": 3, "best": 4}


def test_the_best_model_stays_if_its_successor_cannot_be_written(run, monkeypatch):
    run.validate(4, us=2)
    monkeypatch.setattr(saving, "free_disk_bytes", lambda _: 0)
    run.validate(9, us=3, eu=3)
    assert run.rounds == {"best": 4}


@pytest.mark.parametrize(("to_round", "name"), [(2, "undone-4-best-before-eu"), (6, "best-before-eu")])
def test_a_rollback_sets_the_displaced_model_aside_until_it_is_undone(run, to_round, name):
    run.validate(4, us=2)
    run.validate(9, us=3, eu=3)
    back, forth = (Rollback.model_construct(to_round=to, at_round=at) for to, at in [(to_round, 11), (10, 12)])
    run.kept.sort(run.record.model_copy(update={"rollbacks": (back,)}))
    assert run.rounds == {name: 4, "best-undone-9": 9}
    run.kept.sort(run.record.model_copy(update={"rollbacks": (back, forth)}))
    assert run.rounds == {"best-before-eu": 4, "best": 9}


def kept_by_default(folder, *, task_name="hf", is_adapter=False, digest="a"):
    """Return a run whose task writes a folder of its own."""
    run, pretrained = (
        Run(folder),
        SimpleNamespace(exports_adapter=lambda _: is_adapter, model_folders=(), describe_base=dict),
    )
    task = SimpleNamespace(exports_folder=True, pretrained=pretrained)
    task.export = lambda _, partial: (partial / "config.json").touch()
    task.micro_batching = SimpleNamespace(validation_digest=digest)
    run.record = run.record.model_copy(update={"task": task_name})
    run.kept = KeptModels(run.record, task, None, EvaluatorSettings(save_dir=folder), run.log)
    return run


@pytest.mark.parametrize(
    ("bytes_max", "options", "is_wanted", "has_folder"),
    [
        (4, {}, False, True),
        (3, {}, False, False),
        (3, {}, True, True),
        (3, {"is_adapter": True}, False, True),
        (4, {"task_name": "mine:Task"}, False, False),
    ],
)
def test_a_costly_best_model_is_kept_as_its_trained_tensors(
    tmp_path, monkeypatch, bytes_max, options, is_wanted, has_folder
):
    monkeypatch.setattr(kept_models, "FOLDER_BYTES_MAX", bytes_max)
    run = kept_by_default(tmp_path, **options)
    run.kept.is_best_wanted = is_wanted
    run.validate(1, 3.0)
    assert (tmp_path / "best/config.json").exists() == (tmp_path / "best/README.md").exists() == has_folder
    assert list(tmp_path.rglob("model.safetensors")) == [trained_file(tmp_path / "best")]
    assert len(run.kept.unannounced) == is_wanted


def test_the_default_best_model_leaves_room_for_the_result(run, monkeypatch):
    monkeypatch.setattr(saving, "free_disk_bytes", lambda _: 15)  # the model has 4 bytes
    run.validate(1, 3.0)
    assert (run.rounds, run.log.events()) == ({}, ["model.unsaved"])
    run.kept.is_best_wanted = True
    run.validate(2, 3.0)
    assert run.rounds == {"best": 2}


@pytest.mark.parametrize(("digest", "rounds"), [("a", {"best": 1}), ("b", {"best": 2, "earlier-best-1": 1})])
def test_a_restart_compares_only_losses_of_the_same_examples(tmp_path, digest, rounds):
    kept_by_default(tmp_path).validate(1, 1.0)
    run = kept_by_default(tmp_path, digest=digest)
    run.kept.recall_best(has_validated=True)
    run.validate(2, 3.0)
    assert run.rounds == rounds


@pytest.mark.parametrize(
    ("has_reported", "rounds", "tokens", "num_live", "is_complete"),
    [
        (False, 0, 0, 1, False),
        (False, 1, 0, 1, True),
        (True, 1, 50, 0, False),
        (True, 1, 99, 1, False),
        (True, 1, 99, 0, True),
    ],
)
def test_the_evaluator_does_not_wait_for_sites_that_will_not_validate(
    run, has_reported, rounds, tokens, num_live, is_complete
):
    report = ReportInfo.model_construct(seq=1, site="us", versions={0: 0}, tokens=0, metrics={"loss": 1.0})
    site = SiteInfo.model_construct(site="us", num_live=num_live, validation=report if has_reported else None)
    jury = SiteJury(run.record)
    jury.hold({0: tokens}, tokens, 64)
    jury.take(Status.model_construct(sites=(site,), reports=(), totals=SimpleNamespace(rounds_committed=rounds)))
    assert jury.is_complete == is_complete
