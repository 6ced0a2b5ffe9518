"""Read commands from the README and the manual, so that tests run them as they are written."""

import re
import shlex
from pathlib import Path

ROOT = Path(__file__).parents[2]


def block_with(page, text):
    """Return the commands of the page's first shell block that contains `text`."""
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / page).read_text(encoding="utf-8"), re.DOTALL)
    return next(block for block in blocks if text in block).replace("\\\n", " ").splitlines()


def readme_commands():
    """Return the arguments of the `isles` commands in the README's fine-tune, by the command's name."""
    lines = block_with("README.md", "isles up runs/chat")
    commands = [shlex.split(line, comments=True) for line in lines if line.startswith("isles ")]
    return {words[1]: words[1:] for words in commands}
