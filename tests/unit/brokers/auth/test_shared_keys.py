"""The allow-list of two brokers whose key folders differ."""

import shlex
import shutil
from contextlib import closing, suppress

import pytest

from isles.brokers.auth.key_state import REVOKED_FILE, deleted_keys, read_key_state
from isles.brokers.auth.shared_keys import SharedAllowList, check_has_no_keys, embedded_allow_list
from isles.brokers.store.index import ALLOW_LIST
from isles.brokers.store.store import Store
from isles.ops.admin.key_dir import KeyFolder
from isles.ops.cli.main import run
from isles.proto.auth import key_files
from isles.proto.errors import ConfigError, UsageError
from isles.proto.observability.logs import ListLogger

URL = "postgresql://unused.invalid/db"


class Values(dict):
    value = dict.get

    def update_value(self, key, change):
        self[key] = change(self.get(key))
        return self[key]

    def close(self):
        pass


@pytest.fixture
def index(monkeypatch):
    values = Values()
    monkeypatch.setattr("isles.ops.admin.key_dir.SharedStore", lambda _url: values)
    return values


@pytest.fixture
def here(tmp_path):
    keys = KeyFolder(tmp_path / "here")
    keys.add("old", "worker", 0)
    return keys


@pytest.fixture
def there(here, tmp_path):
    return KeyFolder(shutil.copytree(here.path, tmp_path / "there"))


def start(keys, index, logger=None):
    return SharedAllowList(keys.path, keys.broker_public(), index, logger or ListLogger())


def names(allow_list):
    allow_list.poll()
    return [key.name for key in allow_list.allowed]


def test_a_stale_folder_neither_restores_nor_removes_a_key(here, there, index):
    first = start(here, index)
    here.revoke("old")
    here.issue("new", "worker", 1)
    assert names(first) == ["new"]
    second = start(there, index)
    assert [key.name for key in second.allowed] == names(second) == names(first) == ["new"]
    there.revoke("new")  # its broker has written the key to this folder
    assert names(second) == names(first) == []


def test_an_offline_revocation_applies_and_frees_the_name(here, there, index):
    start(here, index)
    here.revoke("old")
    key = here.issue("old", "outer", 1)
    start(here, index)
    assert [one.public for one in start(there, index).allowed] == [key.public]


def test_commands_change_the_index_from_a_read_only_folder(here, there, index, monkeypatch):
    broker = start(here, index)
    files = {path: path.read_bytes() for path in there.path.iterdir()}
    monkeypatch.setattr("os.access", lambda *_: False)
    keys = KeyFolder(there.path, URL)
    keys.issue("new", "worker", 1)
    assert keys.revoke("old") == 1
    with pytest.raises(ConfigError, match="read-only"):
        keys.add("lost", "worker", 1)
    assert names(broker) == [key.name for key in keys.allowed()] == ["new"]
    assert {path: path.read_bytes() for path in there.path.iterdir()} == files


def test_a_revocation_in_an_index_without_keys_is_an_error(here, index):
    with pytest.raises(UsageError, match="has no allow-list"):
        KeyFolder(here.path, URL).revoke("old")
    assert not index


def test_another_broker_key_is_refused_and_changes_nothing(here, index, tmp_path):
    start(here, index)
    before, other = dict(index), KeyFolder(tmp_path / "other")
    other.add("other", "worker", 0)
    for attempt in (lambda: start(other, index), lambda: check_has_no_keys(index), KeyFolder(other.path, URL).allowed):
        with pytest.raises(ConfigError, match="Broker key mismatch"):
            attempt()
    assert index == before


def test_a_rotated_broker_key_replaces_the_old_one(here, there, index):
    running = start(there, index)
    here.rotate_broker(1)
    assert names(start(here, index)) == names(running) == ["old"]
    with pytest.raises(ConfigError, match="Broker key mismatch"):
        start(there, index)


def test_a_damaged_folder_does_not_delay_a_revocation(here, there, index):
    broker = start(there, index)
    (there.path / REVOKED_FILE).write_text("nonsense\n")
    KeyFolder(here.path, URL).revoke("old")
    assert names(broker) == []
    with pytest.raises(ConfigError, match="Line 1 of"):
        broker.poll()


def test_a_key_that_an_old_copy_of_the_file_lacks_stays_with_a_warning(here, there, index):
    here.add("new", "worker", 1)
    logger = ListLogger()
    broker = start(here, index, logger)
    shutil.copy(there.path / "allowed.toml", here.path)
    assert names(broker) == names(broker) == ["old", "new"]
    assert [event for _, event, _ in logger.records] == ["keys.kept"]


def delete_entry(keys, name):
    parts = (path := keys.path / "allowed.toml").read_text().split("\n\n")
    path.write_text("\n\n".join(part for part in parts if f'name = "{name}"' not in part))


@pytest.mark.parametrize("next_reader", ["running broker", "new broker", "isles keys", "isles keys --index"])
def test_a_key_that_is_deleted_from_the_file_is_revoked_everywhere(here, there, index, next_reader):
    active, standby = start(here, index), start(there, index)
    delete_entry(here, "old")
    if next_reader.startswith("isles keys"):
        KeyFolder(here.path, URL if "--index" in next_reader else "").add("new", "worker", 1)
    assert "old" not in names(active if next_reader == "running broker" else start(here, index))
    assert "old" not in names(standby) + names(start(there, index))


@pytest.mark.parametrize("is_running", [True, False])
def test_a_file_without_marks_revokes_nothing_and_is_reported(here, index, is_running):
    logger = ListLogger()
    broker = start(here, index, logger)
    (here.path / "allowed.toml").write_text("keys = []\n")
    broker = broker if is_running else start(here, index, logger)
    assert names(broker) == names(broker) == ["old"]
    [(level, event, fields)] = logger.records
    assert (level, event) == ("warning", "keys.kept")
    assert "lacks old, which the broker still accepts" in fields["text"]


def test_a_file_that_is_cut_after_any_line_revokes_nothing(here, index):
    here.add("new", "worker", 1)
    broker = start(here, index)
    lines = (path := here.path / "allowed.toml").read_text().splitlines(keepends=True)
    for count in range(len(lines)):
        path.write_text("".join(lines[:count]))
        with suppress(ConfigError):
            broker.poll()
        assert [key.name for key in broker.allowed] == ["old", "new"]


def test_a_copy_that_begins_while_the_file_is_read_revokes_nothing(here, monkeypatch):
    state, read = read_key_state(here.path), key_files._read_bytes

    def read_during_a_copy(path, *arguments, **options):
        path.write_text("# Clients that the broker accepts.\n")
        return read(path, *arguments, **options)

    monkeypatch.setattr(key_files, "_read_bytes", read_during_a_copy)
    assert deleted_keys(here.path, state) == ()


def test_a_file_of_0_14_0_is_marked_by_its_broker(here, index):
    *entries, _marks = (path := here.path / "allowed.toml").read_text().splitlines(keepends=True)
    path.write_text("".join(entries))
    assert names(start(here, index)) == ["old"]
    delete_entry(here, "old")
    assert names(start(here, index)) == []


def test_a_name_with_two_roles_is_reported_until_one_is_revoked(here, there, index):
    here.add("twin", "worker", 1)
    there.add("twin", "outer", 1)
    start(here, index)
    broker = start(there, index)
    with pytest.raises(ConfigError, match="twin cannot join"):
        broker.poll()
    there.revoke("twin")
    assert names(broker) == ["old", "twin"]


def test_a_copy_in_a_folder_continues_the_shared_list(here, there, index):
    here.issue("new", "worker", 1)
    start(here, index)
    with closing(Store.in_memory()) as store:
        with store.index.transaction():
            store.index.put_value(ALLOW_LIST, index[ALLOW_LIST])
        embedded = embedded_allow_list(there.path, there.broker_public(), store.index, ListLogger())
        there.revoke("old")
        assert names(embedded) == ["new"]
        index[ALLOW_LIST] = store.index.value(ALLOW_LIST)
    assert names(start(here, index)) == ["new"]


def test_revocations_accept_a_bom_and_crlf(here):
    here.revoke("old")
    path, (public,) = here.path / REVOKED_FILE, read_key_state(here.path).revoked
    path.write_bytes(b"\xef\xbb\xbf" + path.read_bytes().replace(b"\n", b" \r\n\r\n"))
    assert read_key_state(here.path).revoked == (public,)


def test_the_command_that_an_invite_prints_revokes_it_in_the_index(here, there, index, tmp_path, capsys):
    broker, url = start(here, index), URL.replace("//", "//user:hunter2@")
    where = ["--keys", str(there.path), "--index", url, "--output", str(tmp_path / "invite")]
    assert run(["invite", "--region", "eu", "--broker", "unused.invalid:7700", *where]) == 0
    printed = capsys.readouterr().out
    assert (len(names(broker)), "hunter2" in printed) == (2, False)
    assert run(shlex.split(printed.splitlines()[-1])[2:]) == 0
    assert names(broker) == ["old"]
