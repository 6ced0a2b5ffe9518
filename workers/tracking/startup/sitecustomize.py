"""Import isles, which starts to observe the script. Any Python that the script starts runs this, with or without it."""

import os
import sys
from importlib.util import find_spec

if __name__ == "sitecustomize":
    sys.path[:] = [folder for folder in sys.path if folder != os.path.dirname(__file__)]
    own = sys.modules.pop(__name__)
    try:
        if find_spec(__name__):  # the user's own, which this one hides
            import sitecustomize  # type: ignore[import-not-found]  # noqa: F401
    finally:
        sys.modules.setdefault(__name__, own)
        if sys.version_info >= (3, 15) and find_spec("isles"):
            import isles  # noqa: F401
