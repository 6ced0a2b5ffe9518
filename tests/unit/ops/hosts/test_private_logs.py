"""A host whose data may be private keeps its logs."""

import json
from pathlib import Path

import pytest

from isles.ops.hosts.agent import LogSpool
from isles.ops.hosts.messages import JOURNAL_NUMBER, Cursor, Job
from isles.ops.launcher.private_code import may_be_private
from isles.ops.run_dir import RunFolder
from isles.proto.observability.declaration import FILE_VARIABLE, declare
from isles.proto.observability.disclosure import WITHHELD, DataUse
from isles.proto.observability.logs import make_logger
from isles.workers.tracking.used_files import journal_in, record_states

ROW = "Ann Lee, 54"
SHARED = "import isles; isles.Learner(model, optimizer)"


class Site:
    def __init__(self, path, *, may_be_private):
        (path / "logs").mkdir(exist_ok=True)
        self.folder, self._cursor = RunFolder(path), Cursor()
        self.spool = LogSpool(self.folder)
        self.logger = make_logger("worker", "us", file=self.folder.log("us"))
        empty = {"command": [], "config": "", "key": "", "variables": {}, "directory": "", "orphan_seconds": 0}
        self._job = Job(name="us", is_script=True, num_ranks=2, may_be_private=may_be_private, **empty)

    def print(self, text):
        for rank in ("us", "us.rank1"):
            with self.folder.errors(rank).open("a") as file:
                print(text, file=file)

    def sent(self, *, is_final=False):
        texts, self._cursor = self.spool.read(self._job, self._cursor, is_final=is_final)
        return texts


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setenv(FILE_VARIABLE, str(tmp_path / "declarations"))
    return lambda may_be_private=True: Site(tmp_path, may_be_private=may_be_private)


@pytest.mark.parametrize("is_declared", [True, False])
def test_only_the_names_of_events_and_errors_leave(site, is_declared):
    host = site(may_be_private=not is_declared)
    declare(DataUse.PRIVATE if is_declared else DataUse.AS_RUN)
    host.print(ROW)
    host.logger.info("data.prepared", text=ROW)
    host.logger.info("learner.progressed", loss=ROW)
    host.logger.warning("data.warning", text=ROW, place=ROW)
    host.logger.warning(ROW)
    host.logger.error("process.failed", error="KeyError", text=ROW, exception=ROW)
    record_states(journal_in(host.folder.logs), [("train.py", "ab"), (f"{ROW}.txt", "cd")])
    sent = host.sent(is_final=True)
    assert "Ann" not in str(sent)
    assert [(one["event"], one.get("text")) for one in map(json.loads, sent[0].splitlines())] == [
        ("data.prepared", None),
        ("data.warning", WITHHELD),
        ("output.printed", WITHHELD),
        ("process.failed", f"KeyError. {WITHHELD}"),
    ]
    assert f"only in {host.folder.errors('us')} on its host" in sent[1]
    assert sent[JOURNAL_NUMBER] == '["train.py", "ab"]\n'


def test_output_waits_until_the_data_has_proved_to_be_shared_in_this_start(site):
    host = site()
    host.print("loading")
    assert host.sent() == {}
    declare(DataUse.SHARED)
    assert host.sent() == {1: "loading\n", 2: "loading\n"}
    host.spool.declarations.begin_start()
    host.print(ROW)
    assert host.sent() == {}


def test_a_private_site_stays_private_when_it_restarts(site):
    declare(DataUse.PRIVATE)
    host = site(may_be_private=False)
    host.spool.declarations.begin_start()
    declare(DataUse.SHARED)
    host.print(ROW)
    assert "Ann" not in str(host.sent())


@pytest.mark.parametrize(
    ("files", "is_doubtful"),
    [
        ({"train.py": SHARED, "rows.txt": "privacy"}, False),
        ({"train.py": "from isles import Learner as Isle; Isle(Model(**shape), optimizer)"}, False),
        ({"train.py": "from isles.integrations import IslesCallback; IslesCallback()"}, False),
        ({"train.py": "import isles, clinic; isles.Learner(model, optimizer, **clinic.options())"}, True),
        ({"train.py": SHARED, "hf.py": "from isles.integrations import IslesCallback as C; C(**kw)"}, True),
        ({"train.py": "import isles, clinic; clinic.main()"}, True),
        ({"train.py": "import isles; from clinic import Learner; Learner(model, optimizer)"}, True),
        ({"train.py": "import isles; partial(isles.Learner, **options)(model, optimizer)"}, True),
        ({"train.py": "import isles; isles.Learner("}, True),
        ({"train.py": "import isles; isles.Learner(model, optimizer, private_data=True)"}, True),
        ({"train.py": SHARED, "dp.py": "PrivacyBudget(8, 1e-5)"}, True),
        ({"train.py": SHARED, "learner.yaml": "private_data: true"}, True),
        ({"train.py": "from installed_on_the_host import main"}, True),
        ({}, True),
    ],
)
def test_a_script_counts_as_shared_only_if_its_code_shows_that(tmp_path, monkeypatch, files, is_doubtful):
    monkeypatch.chdir(tmp_path)
    for name, text in files.items():
        Path(name).write_text(text)
    assert may_be_private(map(Path, files), ["python", "train.py"]) is is_doubtful
