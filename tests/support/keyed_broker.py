"""A broker transport with keys that runs in a thread, and echoes what it receives."""

import secrets
import threading
from contextlib import closing, contextmanager

from isles.proto.auth.key_files import generate_pair
from isles.proto.auth.keys import BrokerKey, ClientKey
from isles.proto.messages import Channel
from isles.proto.transport.zmq_transport import ZmqBroker
from support.wait import time_limit, until

RETRY_SECONDS = 2


def make_keys():
    """Return a broker's key and the key of one worker."""
    broker = BrokerKey(**generate_pair().model_dump())
    return broker, ClientKey(name="eu", role="worker", **generate_pair().model_dump(), broker=(broker.public,))


@contextmanager
def echo_broker(key, allowed, *, prepare=lambda broker: None, notice=b"notice"):
    """Yield a broker that accepts the client key `allowed`, and publishes any `notice` all the time."""
    stop = threading.Event()

    def work():
        while not stop.is_set():
            for one in broker.poll(0.02):
                broker.send(one.channel, one.connection, bytes(one.header), one.payload)
            if notice:
                broker.publish(notice)

    with closing(ZmqBroker("127.0.0.1", keys=key, is_allowed=lambda public: public == allowed.public)) as broker:
        prepare(broker)
        thread = threading.Thread(target=work)
        thread.start()
        try:
            yield broker
        finally:
            stop.set()
            thread.join()


def receive(client, channel, header):
    """Poll until a message with this header arrives, and return it."""

    def find():
        return next((one for one in client.poll(0.02) if (one.channel, one.header) == (channel, header)), None)

    return until(find, header, pause_seconds=0)


def echo(client, channel=Channel.CONTROL, payload=None):
    """Send a new message, repeat it as the protocol would, and return the reply."""
    header, is_due = secrets.token_bytes(8), None

    def step():
        nonlocal is_due
        if (is_due is None or is_due()) and client.send(channel, header, payload):
            is_due = time_limit(RETRY_SECONDS)
        return next((one for one in client.poll(0.02) if one.header == header), None)

    return until(step, "the echo", pause_seconds=0)
