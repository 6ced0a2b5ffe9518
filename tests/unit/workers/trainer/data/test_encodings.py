"""Data is UTF-8 unless `--encoding` names another encoding, and is refused instead of garbled."""

import gzip
import json
from functools import partial

import pytest

from isles.ops.cli.main import run
from isles.ops.cli.options import load_config
from isles.proto.errors import UsageError
from isles.workers.trainer.data.formats.label_tables import LabelTables
from isles.workers.trainer.data.notes import Notes
from isles.workers.trainer.data.settings import DataSettings
from isles.workers.trainer.data.site_flags import inherited_flags
from isles.workers.trainer.tasks.settings import TaskSettings
from isles.workers.trainer.tasks.sharing import adopt, recorded

TEXTS = {
    "cp1254": "Kargo ücreti var mı",
    "cp1250": "Dziękuję. Miłego dnia",
    "cp1252": "une crème brûlée",
    "cp1251": "Где мой заказ",
    "gbk": "我的订单在哪里",
    "shift_jis": "注文はどこですか",
    "utf-16": "Miłego dnia",
    "utf-16-le": "Miłego dnia",
    "utf-32": "Miłego dnia",
}
FORMS = {"a.csv": "text\n{}\n", "a.jsonl": '\n{{"text": "{}"}}\n', "a.json": '[\n"{}"]', "a.txt": "\n{}"}


def text_of(examples):
    return b"".join(bytes(ids.tolist()) for ids, _ in examples).decode().strip()


@pytest.mark.parametrize("name", FORMS)
@pytest.mark.parametrize("encoding", TEXTS)
def test_another_encoding_is_refused_until_it_is_named(encoding, name, write, load):
    write(name, FORMS[name].format(TEXTS[encoding]).encode(encoding))
    with pytest.raises(UsageError, match=f"{name}, line {1 if 'utf' in encoding else 2}: .*not UTF-8.*--encoding"):
        load(name)
    assert text_of(load(name, encoding=encoding).train) == TEXTS[encoding]


@pytest.mark.parametrize("name", ["a.jsonl", "a.json", "a.txt"])
@pytest.mark.parametrize("encoding", ["cp1254", "utf-16"])
def test_streaming_follows_the_encoding(encoding, name, write, load):
    write(name, (FORMS[name].format(TEXTS[encoding]) * 200).encode(encoding))
    with pytest.raises(UsageError, match=rf"{name}, line \d+: .*not UTF-8.*--encoding") as refusal:
        load(name, streaming=True)
    assert f"{name}: " not in str(refusal.value).partition(f"{name}: ")[2]
    assert TEXTS[encoding] in text_of(load(name, streaming=True, encoding=encoding).train)


def test_a_late_byte_is_refused_with_its_line(write, load):
    write("a.csv", ("text\n" + ("a" * 999 + "\n") * 100 + "crème\n").encode() + "café".encode("cp1252"))
    with pytest.raises(UsageError, match=r"a.csv, line 103: byte 0xe9 is not UTF-8"):
        load("a.csv")


def test_a_byte_that_the_named_encoding_lacks_is_refused(write, load):
    with pytest.raises(UsageError, match=r"a.csv, line 2: byte 0x81 is not CP1252.*--encoding"):
        load(write("a.csv", b"text\n\x81\n"), encoding="windows-1252")
    with pytest.raises(UsageError, match=r"a.csv.*--encoding"):
        load("a.csv", encoding="utf-16")


@pytest.mark.parametrize(("actual", "given"), [("utf-8", "cp1254"), ("utf-8-sig", "gbk"), ("utf-8", "utf-16-le")])
def test_a_file_in_utf_8_is_not_garbled_by_the_encoding_of_the_others(actual, given, write, load):
    write("a.csv", "text\nücret\n".encode(given))
    write("b.csv", "text\nödeme\n".encode(actual))
    with pytest.raises(UsageError, match=r"b.csv, line [12]: the file is UTF-8.*--encoding b.csv=utf-8 for this file"):
        load("a.csv", eval_data="b.csv", encoding=given)
    for encoding in (f"{given}\nb.csv=utf-8", f"a.*={given}"):
        data = load("a.csv", eval_data="b.csv", encoding=encoding)
        assert (text_of(data.train), text_of(data.validation)) == ("ücret", "ödeme")


def test_ascii_fits_any_encoding_that_extends_it(write, load):
    assert text_of(load(write("a.csv", "text\nplain\n"), encoding="cp1254").train) == "plain"


def test_a_file_that_is_named_is_read_as_told(write, load):
    assert text_of(load(write("a.csv", "text\né\n"), encoding="a.csv=cp1252").train) == "Ã©"


def test_the_cache_follows_the_encoding(write, load):
    write("a.csv", "text\nmı\n".encode("cp1254"))
    assert [text_of(load("a.csv", encoding=name).train) for name in ("cp1252", "cp1254")] == ["mý", "mı"]


def test_a_table_of_image_labels_follows_the_encoding(write, tmp_path):
    write("metadata.csv", "file_name,label\na.png,kuş\n".encode("cp1254"))
    tables = LabelTables([tmp_path / "metadata.csv"], DataSettings(encoding="cp1254"), Notes(), {})
    assert tables.classes([tmp_path / "a.png"], has_class_folders=False) == {tmp_path / "a.png": "kuş"}


def test_the_flag_repeats(write, capsys):
    write("a.csv", "text\nmı\n".encode("cp1254"))
    write("b.csv", "text\nmiłego\n".encode("cp1250"))
    assert run(["data", "a.csv", "b.csv", "--encoding=cp1254", "--encoding=b.csv=cp1250", "--json"]) == 0
    assert {one["text"].strip() for one in json.loads(capsys.readouterr().out)["examples"]} == {"mı", "miłego"}


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("ansi-ish", "'ansi-ish' is not a text encoding"),
        ("hex", "'hex' is not a text encoding"),
        ("a.csv=", "'' is not a text encoding"),
        (".=gbk", "'.' is not a file name"),
        ("cp1250\ncp1254", "apply to the same files"),
    ],
)
def test_an_invalid_value_is_refused(value, message):
    with pytest.raises(UsageError, match=message):
        load_config({"task": TaskSettings}, file=None, stated=[], assignments=[f"task.encoding={value}"])


def test_the_run_stores_the_encoding_and_a_worker_may_have_another():
    assert "encoding" not in recorded(TaskSettings(data="a.csv"))
    record = recorded(TaskSettings(data="a.csv", encoding="cp1254")) | {"data": ""}
    assert adopt(record, {})["encoding"] == "cp1254"
    assert adopt(record, {"encoding": "utf-8"})["encoding"] == "utf-8"


def test_a_private_site_names_its_own_encoding(write):
    record = recorded(TaskSettings(data="a.csv", encoding="cp1254", private_data=True)) | {"data": ""}
    assert "encoding" not in adopt(record, {})
    assert adopt(record, {"encoding": "cp1250"})["encoding"] == "cp1250"
    site = DataSettings(data=write("b.csv", "treść\nmiłego\n".encode("cp1250")), encoding="cp1250")
    assert inherited_flags(record | {"text_column": "treść"}, site) == ({"text_column": "treść"}, [])


@pytest.mark.parametrize(("name", "streaming"), [("a.csv", False), ("a.txt", False), ("a.txt.gz", True)])
def test_utf_8_is_refused_wherever_its_first_accent_is(write, load, name, streaming):
    def save(ending):
        content = b"text\n" + b"a plain line\n" * 6000 + ending
        return write(name, gzip.compress(content) if name.endswith(".gz") else content)

    read = partial(load, streaming=streaming, encoding="cp1252")
    with pytest.raises(UsageError, match=rf"{name}, line 6002: the file is UTF-8.*{name}=utf-8"):
        read(save("crème".encode()))
    assert read(name, data_version=11).num_tokens
    assert read(save("crème".encode() + "crème".encode("cp1252"))).num_tokens
