"""How Compose tells the clone that owns a run from other clones."""

import pytest

from isles.ops.compose import owner as compose_owner
from isles.ops.compose.owner import Clone
from isles.proto.errors import UsageError

OWNER = Clone(path="/a/isles", file_system=1, inode=2)


@pytest.mark.parametrize(
    ("mount", "path"),
    [
        (r"/my\040work/isles {} ro master:1 - ext4 /dev/sda1 rw", "/my work/isles"),
        ("/isles {} ro - nfs4 server:/export rw", "server:/export/isles"),
    ],
)
def test_the_hosts_path_comes_from_the_mount_table(tmp_path, monkeypatch, mount, path):
    (table := tmp_path / "table").write_text(f"1 0 0:1 / / rw - overlay overlay rw\n2 1 8:1 {mount.format('/')}\n")
    monkeypatch.setattr(compose_owner, "MOUNT_TABLE", table)
    assert Clone.at(tmp_path.parents[-1]).path == path


@pytest.mark.parametrize("change", [{}, {"file_system": 3}, {"inode": 3}])
def test_the_owner_is_known_after_a_reboot_or_a_new_clone_in_its_place(tmp_path, change):
    OWNER.claim(tmp_path / "owner")
    assert OWNER.model_copy(update=change).check_owns(tmp_path / "owner") is None


@pytest.mark.parametrize("change", [{"path": "/b/isles"}, {"file_system": 3, "inode": 3}])
def test_another_clone_is_refused_until_it_claims_the_run(tmp_path, change):
    other = OWNER.model_copy(update=change)
    other.check_owns(tmp_path / "owner")
    OWNER.claim(tmp_path / "owner")
    with pytest.raises(UsageError, match=r"/a/isles.*COMPOSE_PROJECT_NAME=isles-2.*compose run --rm keys claim$"):
        other.check_owns(tmp_path / "owner")
    other.claim(tmp_path / "owner")
    other.check_owns(tmp_path / "owner")
