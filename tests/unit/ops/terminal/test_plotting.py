"""Plot output, and the error if matplotlib is missing."""

import xml.etree.ElementTree as ET
from pathlib import Path

import pytest

from isles.ops.cli.main import run

FLEETS = ["simulate", "goodput", "--chips", "20k,40k", "--learners", "2", "--days", "1"]


def test_missing_matplotlib_error_names_the_remedy(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.setattr("isles.proto.runtime.extras.find_spec", lambda name: None)
    assert run(["plan", "--plot", str(tmp_path / "plan.png")]) == 2
    printed = capsys.readouterr()
    assert printed.out == ""
    assert printed.err.splitlines() == [
        (
            "isles: --plot needs matplotlib, which is not installed. Run "
            "`pip install -e '.[plot]'` in the isles checkout."
        )
    ]


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ([*FLEETS, "--compare"], {"decoupled, M = 2", "data parallel, elastic", "20 k", "× published"}),
        ([*FLEETS, "--vary", "quorum=1,2"], {"Goodput", "Participation", "quorum"}),
        (["plan"], {"Bandwidth", "Link utilisation by H", "data parallel", "198"}),
    ],
)
def test_plot_is_labelled(
    command: list[str], expected: set[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "figure.svg"
    assert run([*command, "--plot", str(path)]) == 0
    texts = {element.text.strip() for element in ET.parse(path).iter() if element.text and element.text.strip()}
    assert expected <= texts
    assert capsys.readouterr().out


@pytest.mark.long
def test_a_png_is_a_png(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "figure.png"
    assert run(["plan", "--json", "--plot", str(path)]) == 0
    assert path.read_bytes()[:8] == b"\x89PNG\r\n\x1a\n"
