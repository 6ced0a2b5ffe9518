"""Wait for what arrives on a client's connection."""

from support.wait import until


def next_event(connection, predicate, what="an event"):
    """Poll until an event matches, and return it. Other events are discarded."""
    others = []

    def find():
        for event in connection.poll(0.1):
            if predicate(event):
                return [event]
            others.append(event)
        return []

    return until(find, what, details=lambda: f"The last events were {others[-5:]}", pause_seconds=0)[0]
