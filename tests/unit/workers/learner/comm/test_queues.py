"""The mailbox stays bounded while the training thread is slow."""

import subprocess
import sys

import pytest

from isles.proto.errors import RefusedError
from isles.proto.messages import Merged
from isles.proto.run.ids import ContributionId
from isles.workers.learner.comm.queues import Mailbox
from isles.workers.learner.sync.events import PayloadEncoded, SyncRequested, VersionArrived
from support.wait import WAIT_SECONDS

ID = ContributionId("us-0", 0, "aaaaaaaa", 1)


def test_mailbox_keeps_one_version_and_one_sync_request_per_fragment() -> None:
    mailbox = Mailbox()
    for version in range(100):
        mailbox.arrive(VersionArrived(0, version, None))
        mailbox.sync_request(SyncRequested(0, version))
    assert mailbox.take() == [SyncRequested(0, 99), VersionArrived(0, 99, None)]
    assert mailbox.take() == []


def test_non_urgent_events_wait_for_an_urgent_one() -> None:
    mailbox = Mailbox()
    mailbox.open_fragments.add(0)
    mailbox.post(PayloadEncoded(ID), is_urgent=False)
    mailbox.sync_request(SyncRequested(0, 3))
    assert mailbox.is_quiet
    mailbox.open_fragments.discard(0)  # its contribution was closed meanwhile, so the request is for the next one
    assert not mailbox.is_quiet
    assert mailbox.take() == [PayloadEncoded(ID), SyncRequested(0, 3)]
    assert mailbox.is_quiet
    for trigger in (
        lambda: mailbox.sync_request(SyncRequested(1, 3)),
        lambda: mailbox.post(PayloadEncoded(ID)),
        mailbox.wake,
    ):
        trigger()
        assert not mailbox.is_quiet
        mailbox.take()


def test_mailbox_keeps_event_order_and_the_first_failure() -> None:
    mailbox = Mailbox()
    mailbox.post(PayloadEncoded(ID))
    mailbox.post(Merged(id=ID, version=1))
    assert mailbox.wait(0.0)
    assert mailbox.take() == [PayloadEncoded(ID), Merged(id=ID, version=1)]
    assert not mailbox.wait(0.0)
    mailbox.fail(RefusedError("first"))
    mailbox.fail(RefusedError("second"))
    assert mailbox.wait(0.0)
    assert str(mailbox.failure) == "first"


FORK = """
import os
from isles.workers.learner.comm.queues import Mailbox

mailbox = Mailbox()
mailbox.wait(0.0)
with mailbox._condition:  # as the comm thread may have it at that moment
    child = os.fork()
if child == 0:
    os._exit(0 if not mailbox.is_quiet and "the Learner in the process that trains" in str(mailbox.failure) else 1)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), mailbox.is_quiet, mailbox.failure)
"""


@pytest.mark.long
def test_mailbox_fails_in_a_forked_child() -> None:
    result = subprocess.run(
        [sys.executable, "-P", "-c", FORK], check=False, capture_output=True, text=True, timeout=WAIT_SECONDS
    )
    assert result.stdout == "0 True None\n", result.stderr
