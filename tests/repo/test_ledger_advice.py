"""No message or guide advises a step that loses a privacy ledger."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
ADVICE = re.compile(r"(empty|another|new|fresh) checkpoint folder|empty (this one|it to)", re.IGNORECASE)


def test_messages_that_advise_another_checkpoint_folder_say_to_keep_the_ledger():
    found = {}
    for folder in ("brokers", "ops", "outer", "proto", "workers"):
        for path in (ROOT / folder).rglob("*.py"):
            if not re.search("(empty|another|new|fresh) (checkpoint|this|it)", source := path.read_text()):
                continue
            for node in ast.walk(ast.parse(source)):
                if isinstance(node, ast.Assign | ast.Raise | ast.Return | ast.Expr):
                    text = ast.unparse(node)
                    if ADVICE.search(text):
                        found[f"{path}:{node.lineno}"] = "KEEP_LEDGER" in text
    assert len(found) > 10
    assert [place for place, is_safe in found.items() if not is_safe] == []


def test_guides_that_advise_another_checkpoint_folder_name_the_ledger():
    parts = [part for path in (ROOT / "docs").rglob("*.md") for part in re.split(r"\n\n|\n(?=\|)", path.read_text())]
    advising = [part for part in parts if ADVICE.search(" ".join(part.split()))]
    assert advising
    assert [part for part in advising if "ledger" not in part] == []
