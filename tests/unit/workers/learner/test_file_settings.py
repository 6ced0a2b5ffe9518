"""What a script reports of its code and its config files."""

import json

import pytest
import yaml

from isles.proto.messages import Report, pack
from isles.workers.learner.comm.script_settings import script_settings
from isles.workers.tracking.observer import Observer


@pytest.fixture
def describe(tmp_path, monkeypatch):
    def call(files, *, is_private=False):
        for name, text in files.items():
            (tmp_path / name).write_text(text)
        monkeypatch.setattr("sys.orig_argv", ["python", *(str(tmp_path / name) for name in files)])
        (observer := Observer(str(tmp_path))).add_named_files()
        monkeypatch.setattr("isles.workers.learner.comm.script_settings.observer", lambda: observer)
        return script_settings([], is_private=is_private, has_trained=False)

    return call


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.yaml", "model:\n  sizes: [8, 16]\n  act: gelu\nlr: 3e-4\namp: true\n"),
        ("a.toml", '\ufefflr = "3e-4"\namp = true\n[model]\nsizes = [8, 16]\nact = "gelu"\n'),
        ("a.json", '{"lr": "3e-4", "amp": true, "model": {"sizes": [8, 16], "act": "gelu"}}'),
    ],
)
def test_values_are_listed_by_name(describe, name, text):
    settings = describe({name: text, "train.py": "act = nn.GELU if config.act == 'gelu' else nn.ReLU"})
    assert {key: value for key, value in settings.items() if key.startswith("config")} == {
        "config": name,
        "config.lr": "3e-4",
        "config.amp": "True",
        "config.model.sizes": "[8, 16]",
        "config.model.act": "gelu",
    }


@pytest.mark.parametrize(
    ("name", "config"),
    [
        ("a.yaml", {"db": {"pw": "hunter"}}),
        ("a.yaml", {"logins": [["admin", "hunter"]]}),
        ("a.yaml", {"password": {"value": 271828}}),
        ("a.yaml", {"url": "postgres://admin:hunter@host"}),
        ("secrets.yaml", {"pin": 271828}),
    ],
)
def test_secrets_are_left_out(describe, name, config):
    text = str(describe({name: yaml.safe_dump(config), "b.json": '{"lr": 0.125}'}))
    assert ("hunter" in text, "271828" in text, "0.125" in text) == (False, False, True)


def test_a_digest_shows_any_other_edit_but_confirms_no_password(describe):
    first, rotated, edited = (
        describe({"a.yaml": f"password: {password}\ndata: {data}", "b.gin": data, "tokens.py": f"key = '{data}'"})
        for password, data in [("hunter", "rows/a"), ("other", "rows/a"), ("hunter", "rows/b")]
    )
    assert first == rotated
    assert describe({"login.txt": "hunter\n"}) == describe({"login.txt": "other\n"})
    assert {key for key in first if first[key] != edited[key]} == {"file.a.yaml", "file.b.gin", "file.tokens.py"}


def test_a_private_site_reports_no_file(describe):
    assert describe({"ward.json": '{"beds": 12}', "ward.py": ""}, is_private=True) == {"optimizer": ""}


def test_any_project_fits_into_a_message(describe, monkeypatch):
    monkeypatch.setattr("sys.argv", ["train.py", *(f"--option{number}" for number in range(200))])
    files = {"loop.yaml": "a: &a {b: *a}", "tagged.yaml": "a: !own 1", "cut.json": "{", "list.json": "[1]"}
    files |= {f"{n}.json": json.dumps({f"{n}.{m}": m for m in range(4)}) for n in range(90)}
    settings = describe(files | {f"module_{number}.py": "" for number in range(120)})
    assert {"file.tagged.yaml", "file.*.py"} <= settings.keys()
    assert pack(Report(name="", value=0.0, settings=settings))


def test_a_secret_hides_no_other_edit_in_a_json_file_of_one_line(describe):
    first, rotated, edited = (
        describe({"a.json": json.dumps({"password": password, "data": data})})
        for password, data in [("hunter", "rows/a"), ("other", "rows/a"), ("hunter", "rows/b")]
    )
    assert first == rotated != edited


def test_keys_that_are_no_names_are_data(describe):
    people = {"ann@example.com": 54, "Ann Lee": {"age": 54}, "/people/ann": 54}
    settings = describe({"a.json": json.dumps({"people": people, "warm-up": 5, "stages": [{"lr": 1}]})})
    assert [key for key in settings if key.startswith("config.")] == ["config.warm-up", "config.stages.0.lr"]
