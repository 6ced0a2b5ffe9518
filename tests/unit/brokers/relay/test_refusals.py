"""The status at home names the clients that were refused behind a relay."""

import msgpack

from isles.brokers.base.events import MessageArrived
from isles.brokers.relay.own_log import ForwardingLogger
from isles.proto.messages import AskStatus, Channel, Hello, unpack
from isles.proto.observability.logs import ListLogger


def alerts(harness):
    status = harness.home.client("operator", "reader").ask(AskStatus())
    return [(one.subject, one.remedy) for one in status.warnings if one.name == "client.refused"]


def test_a_relay_passes_another_release_on_and_returns_the_refusal(harness):
    hello = {"request": 7, "role": "worker", "id": "us-1", "region": "us", "incarnation": "a1" * 8}
    harness.handle(MessageArrived(Channel.CONTROL, b"old", unpack(msgpack.packb([Hello.tag, hello])), None, ""))
    harness.settle()
    [answer] = [one.message for one in harness.sent if one.connection == b"old"]
    assert (answer.code, answer.request) == ("protocol", 7)
    assert "worker us-1 runs 0.12.0 or older" in answer.text
    assert alerts(harness) == [("us", answer.text)]
    harness.new_client("us-1").join()
    assert not alerts(harness)


def test_the_home_broker_hears_of_a_refusal_by_the_relay_itself(harness):
    harness.new_client("outer-1", "outer").join()
    [refusal] = [one for one in harness.logs if one.event == "client.refused"]
    logger = ForwardingLogger(ListLogger())
    logger.outbox = harness.relay.heartbeats.logs
    logger.warning(refusal.event, **refusal.fields)
    harness.advance(10)
    [(region, reason)] = alerts(harness)
    assert (region, "outer outer-1 cannot join through a relay" in reason) == ("us", True)
