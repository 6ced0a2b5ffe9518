"""A run with private data fails without one of its sites."""

import pytest

from isles.ops.admin.key_dir import KeyFolder
from isles.ops.launcher.keys import make_run_keys, unused_keys
from isles.ops.launcher.restart_policy import ChildExited, HostChanged, Observed, RestartPolicy
from isles.proto.errors import OutOfMemoryError

SITES = ("eu", "us")
HOPELESS = OutOfMemoryError.exit_code


def started(*, has_script=False):
    workers = [(name, "worker") for name in ("us-0", "eu-0", "eu-1")]
    policy = RestartPolicy.of(workers, drain_seconds=10, stall_seconds=0, has_script=has_script)
    policy.site_of = {"us-0": "us", "eu-0": "eu", "eu-1": "eu"}
    policy.key_flags = ("--keys", "run/keys")
    policy.start(0.0)
    return policy


def observe(policy, now, progress=0.5, **fields):
    policy.handle(Observed(progress, 3, now, **{"sites_needed": SITES, **fields}), now)


def test_the_run_fails_once_the_last_worker_of_a_site_is_given_up():
    policy = started()
    policy.handle(ChildExited("eu-0", HOPELESS), 1.0)
    observe(policy, 2.0)
    assert policy.status is None
    policy.handle(ChildExited("eu-1", HOPELESS), 3.0)
    observe(policy, 4.0)
    assert (policy.status, policy.culprit) == ("failed", "eu-1")
    assert policy.text.startswith("site eu has no worker left")


@pytest.mark.parametrize("needed", [(), ("eu",)], ids=["shared data", "revoked or spent"])
def test_a_site_that_is_no_longer_needed_may_be_given_up(needed):
    policy = started()
    observe(policy, 1.0)
    policy.handle(ChildExited("us-0", HOPELESS), 2.0)
    observe(policy, 3.0, sites_needed=needed)
    assert policy.status is None


def test_a_host_that_cannot_be_used_is_a_lost_site():
    policy = started()
    policy.handle(HostChanged("ap-gpu", "added"), 1.0)
    policy.handle(HostChanged("ap-gpu", "unusable", "no Python"), 1.0)
    observe(policy, 2.0, sites_needed=("ap-gpu", *SITES))
    assert policy.status == "failed"
    assert policy.text.endswith("cannot use the host ap-gpu: no Python")


@pytest.mark.parametrize(("num_awaited", "status"), [(1, "failed"), (0, None)])
def test_nobody_waits_for_a_script_that_has_ended(num_awaited, status):
    policy = started(has_script=True)
    policy.handle(ChildExited("us-0", 0), 1.0)
    observe(policy, 2.0, sites_awaited=num_awaited)
    assert policy.status == status


@pytest.mark.parametrize("progress", [1.0, 0.5], ids=["budget", "script ended"])
@pytest.mark.parametrize(("missing", "status"), [(("us",), "failed"), ((), "finished")])
def test_the_status_after_the_last_work_decides_whether_a_site_is_missing(progress, missing, status):
    policy = started(has_script=True)
    observe(policy, 1.0, progress, sites_missing=("us",))
    for name in list(policy.children):
        policy.handle(ChildExited(name, 0), 2.0)
    assert policy.status is None
    observe(policy, 3.0, progress, sites_missing=missing)
    assert policy.status == status
    assert ("without the private data of us" in policy.text) == bool(missing)
    assert ("`isles keys revoke us --keys run/keys`" in policy.text) == bool(missing)


def test_only_present_workers_and_invites_are_expected(tmp_path):
    make_run_keys(tmp_path, ["north-0", "south-0"])
    KeyFolder(tmp_path).issue("clinic", "worker", 0)
    assert unused_keys(tmp_path, {"north-0"}) == ["south-0", "worker"]


def test_a_local_workers_key_is_spare_even_if_an_earlier_release_has_not_copied_its_file(tmp_path):
    make_run_keys(tmp_path, ["north", "north-0"])
    (tmp_path / "north-0.key").unlink()
    assert unused_keys(tmp_path, {"north"}, ["north-0"]) == ["north-0", "worker"]
