"""Sites report their validation of the global model, against a real broker and outer."""

import pytest

from isles import Budget, Learner
from isles.ops.dashboard.exporter import render
from isles.ops.format import show
from isles.ops.monitor.status_json import view_as_json
from isles.ops.monitor.stored_run import read_stored_run
from isles.ops.terminal import status as terminal
from isles.proto.observability.logs import ListLogger
from isles.workers.learner.settings import WorkerSettings
from isles.workers.trainer.tasks.discovery import load_task
from isles.workers.trainer.training.parallel.model import LocalModel
from isles.workers.trainer.training.site_validation import SiteValidator
from isles.workers.trainer.training.trainer import Trainer, TrainerRuntime, TrainerSettings
from support.wait import until


def validate(toy, loss):
    with toy.learner.validation() as metrics:
        metrics["loss"] = loss


@pytest.mark.long
def test_the_mean_is_weighted_survives_a_restart_and_says_that_it_mixes_versions(cluster, capsys):
    cluster.start_outer()
    options = {"private_data": True, "budget": Budget(tokens=400)}
    with cluster.make("north", num_examples=300, **options) as north:
        with cluster.make("south", num_examples=100, **options) as south:
            validate(south, 3.0)
            until(lambda: cluster.status().reports, "the first report")
            south.train(2)
        cluster.kill_broker()
        cluster.start_broker()
        north.train_until(lambda: north.learner.budget_reached)
        assert north.learner.load_final_weights()
        validate(north, 1.0)
    cluster.close()
    view = read_stored_run(cluster.folder)
    mean = view_as_json(view)["site_mean"]
    assert (mean["metrics"], mean["worst_site"], mean["mixes_versions"]) == ({"loss": 1.5}, "south", True)
    assert [site.is_final for site in view.sites] == [True, False]
    assert view.history.site_means["loss"][-1].value == 1.5
    assert b'isles_sites_mean_validation{name="loss",run="toy"} 1.5' in render(view)
    show(terminal.render(view))
    assert "The final model has not been validated at south." in capsys.readouterr().out


def test_a_second_worker_of_a_site_validates_only_when_the_first_has_left(cluster):
    cluster.start_outer()
    options = {"private_data": True, "region": "north", "budget": Budget(tokens=400)}
    with cluster.make("north-1", **options) as second:
        with cluster.make("north-0", **options) as first:
            validate(first, 3.0)
            until(lambda: not second.learner.is_validation_due, "the broker to choose the first worker")
        until(lambda: second.learner.is_validation_due, "the second worker to take over")


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:::(lightning|torch|transformers|accelerate|multiprocessing).*")
@pytest.mark.parametrize(
    ("kind", "arguments", "name"),
    [
        ("TransformersScript", {"eval_strategy": "steps", "eval_steps": 5, "save_strategy": "no"}, "loss"),
        ("LightningScript", {"check_val_every_n_epoch": 1}, "steps"),
    ],
)
@pytest.mark.parametrize("is_private", [True, False])
@pytest.mark.in_ci("False-LightningScript-arguments1-steps", "True-TransformersScript-arguments0-loss")
def test_a_callback_reports_its_evaluation_of_the_final_model(cluster, tmp_path, kind, arguments, name, is_private):
    from support import framework_scripts

    cluster.start_outer()
    getattr(framework_scripts, kind)(tmp_path, cluster, private_data=is_private, budget=Budget(tokens=300)).train(
        steps=1000, **arguments
    )
    status = cluster.status()
    [last] = [site.validation for site in status.sites] if is_private else status.reports[-1:]
    assert last.versions == dict(enumerate(status.run_state.final_versions))
    assert list(last.metrics) == [name]
    assert len(status.reports) >= 2


@pytest.mark.long
def test_the_built_in_trainer_validates_during_the_run_and_at_its_end(cluster):
    task = load_task(
        "gpt", {"width": 16, "layers": 1, "heads": 1, "context": 8, "batch_size": 2, "validation_windows": 2}
    )
    model = task.build_model(0)
    optimizer, log = task.make_optimizer(model), ListLogger()
    cluster.start_outer()
    options = {"sync": cluster.sync, "budget": Budget(tokens=640), "connect": cluster.transport.connect}
    with Learner(model, optimizer, learner="north", private_data=True, log=log, **options) as learner:
        Trainer(
            learner,
            task,
            model,
            optimizer,
            task.batches({}, 0),
            TrainerSettings(WorkerSettings(), "north", [1.0] * len(optimizer.param_groups), is_private=True),
            TrainerRuntime(log, lambda: False),
            validator=SiteValidator(learner, task, LocalModel(model), "fp32", log),
        ).train()
        cluster.parameters(learner.record).load_into(exported := task.build_model(1))
    status = cluster.status()
    assert status.sites[0].validation.metrics == {"loss": task.validation_loss(exported.eval()), "num_examples": 2}
    assert status.reports[0].tokens == 0
    assert model.training
