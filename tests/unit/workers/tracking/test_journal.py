"""The journal of JSON pairs."""

import pytest

from isles.workers.tracking.journal import append_journal, read_journal


@pytest.mark.parametrize(
    "stored", ['["a", "1"]\n', '\n["a", "1"]', '["a", "1"]\n["cut", "sho'], ids=["whole", "of 0.14.0", "after a crash"]
)
def test_an_entry_is_added_however_the_journal_ends(tmp_path, stored):
    (journal := tmp_path / "journal").write_text(stored)
    append_journal(journal, [("b", "2")])
    assert read_journal(journal) == [("a", "1"), ("b", "2")]
