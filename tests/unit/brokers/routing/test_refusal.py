"""The broker refuses other releases, and its status names whoever it has refused."""

import msgpack
import pytest

from isles.brokers.base.events import KeyDenied
from isles.brokers.monitoring.refusals import SHOWN_SECONDS
from isles.proto.auth.keys import AllowedKey, AllowList
from isles.proto.messages import AskHeads, AskStatus, Heads, Hello, Leave, Welcome, unpack
from isles.proto.run.release import RELEASE, UNSTATED
from support.broker_harness import BrokerHarness

OLD_HELLO = {"role": "worker", "id": "tokyo-1", "incarnation": "a9" * 8, "region": "tokyo", "protocol_max": [3, 10]}
ADMIN = "a" * 40


def send(broker, kind, fields, key=""):
    """Send the fields as another release would write them, and return the answer."""
    return broker.client("worker", "sender", key=key).ask(unpack(msgpack.packb([kind.tag, fields])))


def alerts(broker, key=""):
    status = broker.client("operator", "reader", key=key).ask(AskStatus())
    return [one for one in status.warnings if one.name == "client.refused"]


@pytest.fixture
def keyed(settings):
    return BrokerHarness(settings, allowed=AllowList(keys=(AllowedKey(name="admin", role="operator", public=ADMIN),)))


@pytest.mark.parametrize(
    ("fields", "release"),
    [({}, UNSTATED), ({"release": "99.0.1", "incarnation": 5, "stated": [], "run": "other"}, "99.0.1")],
    ids=["older", "newer with unparsable fields"],
)
def test_a_worker_of_another_release_gets_both_versions_and_the_remedy(broker, fields, release):
    current = broker.client("worker", "tokyo-1")
    current.join()
    answer = send(broker, Hello, OLD_HELLO | fields | {"request": 41})
    assert (answer.code, answer.request) == ("protocol", 41)
    assert answer.text == (
        f"This broker runs isles {RELEASE}, but worker tokyo-1 runs {release}. Install {RELEASE} there and on its "
        "relay, then start it again. Keep its checkpoint folder."
    )
    [alert] = alerts(broker)
    assert (alert.subject, alert.text) == ("tokyo", f"The broker refused worker tokyo-1 in region tokyo. {answer.text}")
    assert isinstance(current.ask(AskHeads()), Heads), "it has not replaced the worker of that name"


@pytest.mark.parametrize("role", ["worker", "outer", "relay", "evaluator", "operator"])
def test_every_role_needs_the_release_but_not_the_patch_level(broker, role):
    assert send(broker, Hello, OLD_HELLO | {"role": role}).code == "protocol"
    assert len(alerts(broker)) == (role != "operator")
    patched = ".".join([*RELEASE.split(".")[:2], "99"])
    assert isinstance(send(broker, Hello, OLD_HELLO | {"role": role, "release": patched}), Welcome)
    assert not alerts(broker)


def test_a_command_of_another_release_is_refused_without_an_alert(broker):
    assert f"but this process runs {UNSTATED}" in send(broker, AskStatus, {}).text
    assert not alerts(broker)


@pytest.mark.parametrize("is_mismatch", [True, False])
def test_a_worker_that_leaves_for_a_mismatch_is_named_until_it_joins(broker, is_mismatch):
    worker = broker.client("worker", "tokyo-1")
    worker.join()
    worker.ask(Leave(is_mismatch=is_mismatch))
    assert ["worker tokyo-1" in one.text for one in alerts(broker)] == [True] * is_mismatch
    broker.client("worker", "tokyo-1").join()
    assert not alerts(broker)


def test_a_supervisor_is_named_after_its_worker_and_logged_once(broker):
    report = {"process": {"role": "worker", "region": "tokyo", "learner": "tokyo-1"}, "supervisor": "ab"}
    since = broker.unix
    for _ in range(3):
        assert send(broker, AskStatus, report).code == "protocol"
        broker.advance(1)
    [alert] = alerts(broker)
    assert alert.text.startswith("The broker refused worker tokyo-1 in region tokyo.")
    assert (alert.since_unix, broker.events().count("client.refused")) == (since, 1)


def test_the_key_is_checked_before_the_release(keyed):
    answer = send(keyed, Hello, OLD_HELLO, key="x" * 40)
    assert (answer.code, RELEASE in answer.text, alerts(keyed, ADMIN)) == ("denied", False, [])
    assert send(keyed, Hello, OLD_HELLO, key=ADMIN).code == "protocol"


def test_a_denied_key_that_was_added_meanwhile_raises_no_alert(keyed):
    keyed.handle(KeyDenied(ADMIN))
    assert not alerts(keyed, ADMIN)


@pytest.mark.parametrize(
    "fields",
    [{"run": "other"}, {"manifest_digest": "d" * 64}, {"stated": {"sync.interval_steps": 7}}],
    ids=["run", "model", "settings"],
)
def test_the_alert_gives_the_reason_until_that_worker_joins(broker, fields):
    refused = broker.client("worker", "tokyo-1")
    answer = refused.join(region="tokyo", **fields)
    broker.client("worker", "tokyo-2").join(region="tokyo")
    assert [(one.subject, one.remedy) for one in alerts(broker)] == [("tokyo", answer.text)]
    refused.join(region="tokyo")
    assert not alerts(broker)


def test_a_refused_operator_raises_no_alert(broker):
    assert broker.client("operator", "change").join(run="other").code == "run"
    assert not alerts(broker)


def test_the_alert_ends_if_the_worker_never_returns(broker):
    send(broker, Hello, OLD_HELLO)
    broker.advance(SHOWN_SECONDS - 1)
    assert alerts(broker)
    broker.advance(1)
    assert not alerts(broker)
