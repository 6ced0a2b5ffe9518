"""Format counts and sizes for messages."""


def counted(count: int, noun: str) -> str:
    """Format a count with its noun: `1 round`, `12,345 rounds`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def amount(value: float) -> str:
    """Format a count: `950`, `12,345`, `1.23 M`, `4.56 G`."""
    if value < 100_000:
        return f"{value:,.0f}"
    for size, letter in ((1e12, "T"), (1e9, "G"), (1e6, "M")):
        if value >= size:
            return f"{value / size:.2f} {letter}"
    return f"{value / 1e3:.0f} k"


def bytes_text(value: float) -> str:
    """Format a size in decimal units, with up to three significant digits: `512 B`, `1.5 MB`."""
    rounded = float(f"{value:.3g}")
    for size, unit in ((1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")):
        if rounded >= size:
            return f"{rounded / size:.3g} {unit}" if rounded < 1000 * size else f"{value / size:.0f} {unit}"
    return f"{value:.0f} B"


def gibibytes(num_bytes: float, space: str = " ") -> str:
    """Format a size in the unit that GPUs are sold in."""
    if num_bytes < 2**30 / 10:
        return f"{num_bytes / 2**20:.1f}{space}MiB"
    return f"{num_bytes / 2**30:.{1 if num_bytes >= 10 * 2**30 else 2}f}{space}GiB"
