from pathlib import Path

import pytest

from isles.ops.hosts.requirements import read_requirements
from isles.ops.hosts.uploads import remote_name
from isles.proto.errors import ConfigError


@pytest.fixture
def read(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def read(text, encoding="utf-8"):
        Path("all.txt").write_text(text, encoding=encoding)
        return read_requirements("all.txt")

    return read


def texts(requirements):
    return [line.text for line in requirements.lines]


@pytest.mark.parametrize(
    "line",
    [
        "isles",
        "Isles[hf] >= 0.2 ; python_version > '3'",
        "isles==0.3.0 \\\n  --hash=sha256:00",
        "isles @ file:///gone/isles-0.3.0-py3-none-any.whl#sha256=00",
        "isles @ git+https://example.invalid/a/b@0123",
        "-e git+ssh://git@example.invalid/a/b.git@0123#egg=isles",
        "git+https://example.invalid/a/isles.git@v0.3.0",
        "# Editable install with no version control (isles==0.3.0)\n-e ./checkout[hf]",
        "isles-0.3.0-py3-none-any.whl",
    ],
)
def test_a_line_that_names_isles_is_left_out(read, line):
    Path("checkout").mkdir()
    Path("checkout/pyproject.toml").write_text('[project]\nname = "isles"')
    found = read(f"{line}\nisles-extras==1\n")
    assert (texts(found), found.paths) == (["isles-extras==1"], [])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_the_output_of_pip_freeze_loses_what_holds_only_here(read, encoding):
    frozen = "idna @ file:///croot/idna_1714398848350/work\r\nnvidia-cublas-cu12==12.8\r\nnvidia-ml-py==12\r\n"
    frozen += "pkg_resources==0.0.0\r\ntorch==2.9.0+cu128\r\nmine @ file:///on/the/host.whl\r\n"
    assert texts(read(frozen, encoding)) == [
        "idna",
        "nvidia-ml-py==12",
        "torch==2.9.0",
        "mine @ file:///on/the/host.whl",
    ]


def test_a_build_of_torch_stays_if_the_file_names_its_index(read):
    lines = ["--extra-index-url https://example.invalid/cu118", "torch==2.4.0+cu118", "triton==3.0"]
    assert texts(read("\n".join(lines))) == lines


def test_included_files_are_inlined_and_local_packages_copied(read, tmp_path):
    for name in ("more", "my lab", "wheels", "six"):
        Path(name).mkdir()
    Path("more/base.txt").write_text("# comment\nsix  # why\n-c limits.txt")
    Path("more/limits.txt").write_text("idna<4")
    found = read("-r more/base.txt\n-e './my lab'[gpu] ; os_name == 'posix'\n-f wheels")
    copy = f"${{ISLES_SOURCES}}/{remote_name(str(tmp_path))}"
    assert [(line.origin, line.text, line.is_constraint) for line in found.lines] == [
        ("base.txt, line 2", "six", False),
        ("limits.txt, line 1", "idna<4", True),
        ("all.txt, line 2", f"-e {copy.replace('SOURCES', 'PROJECT')}/my%20lab[gpu] ; os_name == 'posix'", False),
        ("all.txt, line 3", f"--find-links {copy}/wheels", False),
    ]
    assert (found.editables, found.paths) == ([str(tmp_path / "my lab")], [str(tmp_path / "wheels")])


@pytest.mark.parametrize(("name", "fault"), [("none.txt", "cannot read none.txt"), ("all.txt", "includes itself")])
def test_a_bad_inclusion_is_refused_with_its_line(read, name, fault):
    with pytest.raises(ConfigError, match=f"all.txt, line 2: .*{fault}"):
        read(f"six\n-r {name}")
