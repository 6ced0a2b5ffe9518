"""The operator's data defines a run with private data, whichever worker is ready first."""

import shutil
from threading import Event

import pytest

from isles.ops.launcher.defining_site import awaits_all, waiting_flags
from isles.ops.launcher.prepare import prepare
from isles.ops.settings import section_models
from isles.proto.config.loader import Override, resolve
from isles.proto.errors import ConfigError
from isles.proto.observability.logs import ListLogger
from isles.workers.trainer.training import await_run
from support.text_classifiers import save_classifier, write_table


def config_of(*assignments):
    given = ("task.private_data=true", "up.workers=us=1,eu=1,ap=1", *assignments)
    return resolve(section_models(), flags=[Override(*text.split("=", 1), "the test") for text in given])


@pytest.mark.parametrize(
    ("data", "waiting"),
    [
        ({}, []),
        ({"us-0": "a", "sa-gpu": "b"}, ["us-0", "sa-gpu"]),
        ({"us-0": "a", "eu-0": "b", "ap-0": "a"}, ["us-0", "eu-0", "ap-0"]),
        ({"us-0": "a", "eu-0": "b", "ap-0": "a", "sa-gpu": "c"}, ["eu-0", "sa-gpu"]),
    ],
)
def test_only_workers_with_the_same_data_may_start_the_run(data, waiting):
    config, own = config_of("up.hosts=sa=gpu"), {f"{worker}.data": path for worker, path in data.items()}
    assert [name for name in ("us-0", "eu-0", "ap-0", "sa-gpu") if waiting_flags(config, own, name)] == waiting


def test_a_waiting_worker_outlasts_the_join_timeout_although_it_has_a_budget(monkeypatch):
    monkeypatch.setattr(await_run, "POLL_SECONDS", 0)
    config = config_of("worker.await_run=true", "run.epochs=1", "worker.join_timeout_seconds=1e-9")
    assert await_run.read_or_await(iter([None, None, "record"]).__next__, config, ListLogger(), Event()) == "record"


@pytest.mark.parametrize(
    ("min_sites", "has_epochs", "is_raised"),
    [(0, True, False), (1, True, False), (2, True, True), (2, False, False), (4, True, False)],
)
def test_every_local_site_is_awaited_where_their_order_would_matter(min_sites, has_epochs, is_raised):
    assert awaits_all(config_of(f"broker.min_sites={min_sites}"), 3, has_epochs=has_epochs) == is_raised


@pytest.mark.long
def test_a_site_may_have_one_label_but_no_other_label(tmp_path):
    model, data = save_classifier(tmp_path / "base"), write_table(tmp_path / "us.csv")
    config = config_of(f"task.model={model}", f"task.data={data}")
    single = write_table(tmp_path / "eu.csv", {"tool": "saw"})
    assert prepare(config, None, {"eu-0.data": single}).budget == prepare(config, None, {}).budget
    other = write_table(tmp_path / "ap.csv", {"tool": "saw", "plant": "oak"})
    with pytest.raises(ConfigError, match=r"ap\.csv: .*does not have: 'plant'"):
        prepare(config, None, {"ap-0.data": other})


@pytest.mark.long
def test_a_site_with_one_class_of_images_can_join_but_not_start_the_run(tiny_model, image_folder):
    model, single = f"task.model={tiny_model('vit')}", image_folder("eu")
    for folder in sorted(single.iterdir())[1:]:
        shutil.rmtree(folder)
    prepare(config_of(model, f"task.data={image_folder()}"), None, {"eu-0.data": str(single)})
    with pytest.raises(ConfigError, match="only one class"):
        prepare(config_of(model, f"task.data={single}"), None, {})
