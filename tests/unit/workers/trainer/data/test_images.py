"""Loading image datasets."""

import io
import shutil

import pytest
from PIL import Image

from isles.proto.errors import UsageError
from isles.workers.trainer.data.dataset import holds_images, load_images
from isles.workers.trainer.data.settings import DataSettings


def png(mode="L", colour=0, **options):
    file = io.BytesIO()
    Image.new(mode, (4, 2), colour).save(file, "PNG", **options)
    return file.getvalue()


def load(name, **settings):
    assert holds_images(DataSettings(data=name))
    return load_images(DataSettings(data=name, **settings))


def items(*splits):
    return [(image.getpixel((0, 0))[0], label) for split in splits for image, label in split]


def test_class_folders(write):
    for shade in range(40):
        write(f"d/{'car' if shade < 20 else 'train'}/test_{shade}.png", png(colour=shade))
    skipped = [write("d/car/cut.png", png()[:45]), write("d/overview.png", png()), write("d/car/notes.txt", "a")]
    data = load("d")
    assert (data.labels, data.num_tokens) == (("car", "train"), 38)
    assert sorted(items(data.train, data.validation)) == [(shade, shade // 20) for shade in range(40)]
    assert [label for _, label in data.validation] == [0, 1]
    assert all(name in " ".join(data.warnings) for name in skipped)
    assert load(shutil.copytree("d", "copy")).digest == data.digest


def test_split_folders_and_pixel_formats(write):
    exif = Image.Exif()
    exif[0x0112] = 6  # rotated by 90 degrees
    write("d/train/a/0.png", png("I;16", 0x8000))
    write("d/train/b/0.png", png("RGBA", (0, 0, 0, 0)))
    write("d/val/b/0.png", png(colour=7, exif=exif))
    write("d/test/0.png", png())
    data = load("d")
    assert data.labels == ("a", "b")
    assert "d/test/0.png" in data.warnings[0]
    assert (items(data.train), items(data.validation)) == ([(128, 0), (255, 1)], [(7, 1)])
    assert (data.validation[0][0].mode, data.validation[0][0].size) == ("RGB", (2, 4))
    write("d/val/c/0.png", png())
    with pytest.raises(UsageError, match=r"\['c'\] are not in the training data"):
        load("d")
    with pytest.raises(UsageError, match="only one class"):
        load("d/train/a")


def test_subfolders_of_classes_are_not_taken_for_classes(write):
    for shade, name in enumerate(["cat/0", "cat/2024/0", "dog/2024/0", "dog/2025/0"]):
        write(f"d/pets/{name}.png", png(colour=shade))
    data = load("d")
    assert data.labels == ("cat", "dog")
    assert sorted(items(data.train, data.validation)) == [(0, 0), (1, 0), (2, 1), (3, 1)]


def test_tables_keep_the_declared_class_order(datasets):
    features = datasets.Features({"img": datasets.Image(), "kind": datasets.ClassLabel(names=["dog", "cat"])})
    images = [{"bytes": png(colour=shade), "path": None} for shade in range(3)]
    table = datasets.Dataset.from_dict({"img": images, "kind": [1, 0, -1]}, features)
    table.save_to_disk("saved")
    table.to_parquet("a.parquet")
    for name in ("saved", "a.parquet"):
        with pytest.raises(UsageError, match=r"'img', 'kind'.*--label-column"):
            load(name)
        data = load(name, label_column="kind")
        assert data.labels == ("dog", "cat")
        assert sorted(items(data.train, data.validation)) == [(0, 1), (1, 0)]
        assert "row 3" in data.warnings[0]


def labelled(data):
    return {shade: data.labels[label] for shade, label in items(data.train, data.validation)}


@pytest.mark.parametrize("source", ["d", "d/*/*.png"])
@pytest.mark.parametrize(
    ("name", "table"),
    [
        ("metadata.csv", "file_name,label\na/0.png,red\na/1.png,blue\nb/2.png,red\n"),
        ("metadata.csv", "\ufeffExport\r\nFile_Name;Label\r\na\\0.png;red \r\n./a/1.png;blue\r\nb/2.png;red\r\n"),
        (
            "metadata.jsonl",
            [{"file_name": f"{n}.png", "label": c} for n, c in {"a/0": "red", "a/1": ["blue"], "b/2": "red"}.items()],
        ),
    ],
)
def test_a_table_gives_the_labels(name, table, source, write):
    for shade, folder in enumerate("aab"):
        write(f"d/{folder}/{shade}.png", png(colour=shade))
    write(f"d/{name}", table)
    assert labelled(load(source)) == {0: "red", 1: "blue", 2: "red"}


@pytest.mark.parametrize("is_shared", [False, True])
def test_tables_label_images_that_lie_directly_in_split_folders(is_shared, write):
    rows = {"train": ["0.png,a", "1.png,b"], "val": ["2.png,b"], "test": ["3.png,a"]}
    for split, lines in rows.items():
        for line in lines:
            write(f"d/{split}/{line[:5]}", png(colour=int(line[0])))
        if not is_shared:
            write(f"d/{split}/metadata.csv", "\n".join(["file_name,label", *lines]))
    if is_shared:
        write("d/metadata.csv", "\n".join(["file_name,label", *(f"{s}/{line}" for s in rows for line in rows[s])]))
    for data in (load("d"), load("d/train", eval_data="d/val"), load("d", eval_data="d/val")):
        assert (items(data.train), items(data.validation)) == ([(0, 0), (1, 1)], [(2, 1)])


def test_gaps_in_a_label_table_are_reported(write):
    for shade in range(5):
        write(f"d/{shade}.png", png(colour=shade))
    table = "file_name,kind,note\n0.png,a,x\n1.png,b,\n2.png,,\n3.png,a,\n3.png,b,\n9.png,a,\n"
    write("d/metadata.csv", table)
    with pytest.raises(UsageError, match=r"metadata.csv gives no labels.*'kind', 'note'.*--label-column"):
        load("d")
    data = load("d", label_column="kind")
    assert labelled(data) == {0: "a", 1: "b"}
    expected = [
        "d/metadata.csv, line 7",
        "d/2.png; d/3.png; d/4.png",
        "column 'note'",
        *(["Cannot learn", "Cannot validate"][:: 1 if data.validation[0][1] == 0 else -1]),  # in the labels' order
    ]
    assert [text in warning for text, warning in zip(expected, data.warnings, strict=True)] == [True] * 5
    write("d/metadata.csv", table.replace("1.png,b", "1.png,cc"))
    assert load("d", label_column="kind").labels == ("a", "cc")


def test_class_folders_remain_when_a_table_has_only_captions(write):
    for shade, folder in enumerate("ab"):
        write(f"d/{folder}/0.png", png(colour=shade))
    write("d/metadata.csv", "file_name,text\na/0.png,A cat\n")
    data = load("d")
    assert data.labels == ("a", "b")
    assert "the folder names are the classes" in data.warnings[0]
