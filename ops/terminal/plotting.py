"""Write PNG and SVG plots with matplotlib, which the `plot` extra installs."""

from pathlib import Path
from typing import Any, Final

lazy import matplotlib as mpl
lazy from matplotlib.axes import Axes
lazy from matplotlib.figure import Figure

from isles.proto.errors import UsageError
from isles.proto.runtime.extras import require

SUFFIXES: Final = (".png", ".svg")
DOTS_PER_INCH: Final = 160
"""PNG resolution: 1,280 pixels across an 8-inch figure is sharp and keeps the file small."""

COLOURS: Final = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9")
"""The colour-blind-safe Okabe-Ito palette."""
GREY: Final = "#666666"

STYLE: Final[Any] = {
    "font.size": 10,
    "axes.titlesize": 12,
    "axes.axisbelow": True,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.edgecolor": GREY,
    "axes.labelcolor": "#333333",
    "axes.grid": True,
    "grid.color": "#e6e6e6",
    "grid.linewidth": 0.8,
    "xtick.color": GREY,
    "ytick.color": GREY,
    "svg.fonttype": "none",
    "svg.hashsalt": "isles",
}
"""Plot style. SVG output keeps text as text and is reproducible."""


def check_plot(path: Path) -> None:
    """Raise UsageError if a plot cannot be written to `path`. Call this before any long computation."""
    if path.suffix.lower() not in SUFFIXES:
        raise UsageError(f"--plot {path}: unsupported format. Use a file name that ends with .png or .svg.")
    if not path.parent.is_dir():
        raise UsageError(f"--plot {path}: there is no folder {path.parent}. Create it first.")
    require("matplotlib", purpose="--plot")


def new_figure(num_axes: int, *, width: float = 8.0, height: float = 4.8) -> tuple[Figure, list[Axes]]:
    """Create a figure with axes side by side. Sizes are in inches."""
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(width, height), layout="constrained")
        axes = figure.subplots(1, num_axes, squeeze=False)
    return figure, list(axes[0])


def save(figure: Figure, path: Path) -> None:
    """Write the figure. Raises UsageError on failure."""
    metadata = {"Date": None} if path.suffix.lower() == ".svg" else {}
    try:
        with mpl.rc_context(STYLE):
            figure.savefig(path, dpi=DOTS_PER_INCH, metadata=metadata)
    except OSError as error:
        raise UsageError(f"The plot {path} cannot be written: {error.strerror or error}.") from error
