"""Check that the Hugging Face libraries are new enough for `--model`. The callbacks also work with older ones."""

from __future__ import annotations

import re
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, requires, version
from typing import Final

from isles.proto.errors import UsageError
from isles.proto.runtime.extras import install_text

HF_REQUIREMENT: Final = re.compile(r"""([\w-]+)(?:<[\d.]+,)?>=([\d.]+)(?:,<[\d.]+)? *; *extra == ["']hf["']""")
"""A lower bound of the `hf` extra in the package's metadata. Only pip enforces the upper ones."""


def check_hf_versions() -> None:
    """Raise UsageError if an installed library is older than the `hf` extra allows. Imports none of them."""
    outdated = []
    for match in filter(None, map(HF_REQUIREMENT.fullmatch, requires("isles") or ())):
        name, lowest = match.groups()
        with suppress(PackageNotFoundError):  # reported when it is first imported
            if _release(installed := version(name)) < _release(lowest):
                outdated.append(f"{name} {lowest} (found {installed})")
    if outdated:
        raise UsageError(
            f"--model needs at least {', '.join(outdated)}. Run {install_text('hf')}, in "
            "another environment if a trainer here needs the older versions."
        )


def _release(text: str) -> tuple[int, ...]:
    """Return a version's first three numbers, so that 5.27.0.dev0 and 5.27 are equal."""
    return (*map(int, re.findall(r"\d+", text)), 0, 0, 0)[:3]
