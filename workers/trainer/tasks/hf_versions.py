"""Check that the Hugging Face libraries are new enough for `--model`. The callbacks also work with older ones."""

from contextlib import suppress
from importlib.metadata import PackageNotFoundError, requires, version
from importlib.util import find_spec

lazy from packaging.requirements import Requirement
lazy from packaging.version import Version

from isles.proto.errors import UsageError
from isles.proto.runtime.extras import install_text


def check_hf_versions() -> None:
    """Raise UsageError if an installed library is older than the `hf` extra allows. Imports none of them."""
    if find_spec("packaging") is None:  # then transformers is missing too, which is reported when it is imported
        return
    outdated = []
    for one in map(Requirement, requires("isles") or ()):
        is_in_extra = one.marker is not None and one.marker.evaluate({"extra": "hf"})
        for bound in one.specifier if is_in_extra else ():
            with suppress(PackageNotFoundError):  # reported when it is first imported
                # Only pip enforces the upper bounds. 5.27.0.dev0 counts as 5.27.
                found = version(one.name)
                if bound.operator == ">=" and not bound.contains(Version(found).base_version):
                    outdated.append(f"{one.name} {bound.version} (found {found})")
    if outdated:
        raise UsageError(
            f"--model needs at least {', '.join(outdated)}. Run {install_text('hf')}, in "
            "another environment if a trainer here needs the older versions."
        )
