"""End a learner's quarantine early."""

from contextlib import closing

from isles.ops.monitor.client import BrokerEndpoint
from isles.proto.errors import UsageError
from isles.proto.messages import Done, Error, Pardon


def end_quarantine(endpoint: BrokerEndpoint, learner: str, timeout_seconds: float) -> None:
    """Ask the broker to accept a learner's contributions again. Raises UsageError if it declines."""
    with closing(endpoint.connect("unquarantine")) as connection:
        connection.wait_for_welcome(timeout_seconds, address=endpoint.address)
        answer = connection.ask_and_wait(Pardon(learner=learner), timeout_seconds, address=endpoint.address)
    if not isinstance(answer, Done):
        text = answer.text if isinstance(answer, Error) else f"it answered {type(answer).__name__}"
        raise UsageError(f"the broker at {endpoint.address} cannot unquarantine {learner}: {text}")
