"""Report a missing optional library by the flag that needs it."""

from importlib.util import find_spec

from isles.proto.errors import UsageError
from isles.proto.runtime.extras import install_text


def require_extra(name: str, flag: str) -> None:
    """Raise UsageError if the library `name`, which the extra of that name installs, is missing."""
    if find_spec(name) is None:
        raise UsageError(f"{flag} needs {name}, which is not installed. Run {install_text(name)}.")
