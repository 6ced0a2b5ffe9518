"""The rule of one release per run, in the bytes on the wire and at a client."""

import msgpack
import pytest

from isles.proto.client.protocol import Client, Refused
from isles.proto.messages import LABEL_MAX, AskStatus, Error, Hello, OtherRelease, Status, pack, unpack
from isles.proto.run.release import RELEASE, UNSTATED

MAJOR, MINOR = map(int, RELEASE.split(".")[:2])
HELLO = Hello(role="worker", id="us-1", incarnation="ab" * 8, region="us")
STATUS = Status(run="main", broker_incarnation="cc" * 8, uptime_seconds=1.0, progress=0.0)
VERSIONED = [HELLO, AskStatus(), STATUS, Error(code="conflict", text="no")]


@pytest.mark.parametrize("message", VERSIONED, ids=lambda one: type(one).__name__)
class TestFirstMessages:
    def test_patch_levels_may_differ(self, message):
        patched = message.changed(release=f"{MAJOR}.{MINOR}.99")
        assert unpack(pack(patched)) == patched

    @pytest.mark.parametrize("release", [f"{MAJOR}.{MINOR + 1}.0", f"{MAJOR + 1}.{MINOR}.0", f"{MAJOR}.{MINOR}0.0"])
    def test_another_major_or_minor_version_is_another_release(self, message, release):
        read = unpack(pack(message.changed(release=release, request=7)))
        assert (type(read), read.release, read.request) == (OtherRelease, release, 7)


def test_the_names_of_another_release_are_short_printable_text():
    read = unpack(msgpack.packb([1, {"release": 5, "role": [], "id": "\x1b" * 500, "region": "r" * 500}]))
    assert (read.release, read.role, read.region) == (UNSTATED, "", "r" * LABEL_MAX)
    assert (read.id.isprintable(), len(read.id)) == (True, LABEL_MAX)


@pytest.mark.parametrize(("fields", "release"), [({}, UNSTATED), ({"release": "99.1.2"}, "99.1.2")])
def test_a_client_gives_up_on_a_broker_of_another_release(fields, release):
    client = Client(HELLO)
    [sent] = client.start(0.0)
    answer = {"request": sent.message.request, "code": "protocol", "text": "install the same isles on both", **fields}
    [refused] = client.handle(unpack(msgpack.packb([Error.tag, answer])), 0.0)
    assert (type(refused), refused.code) == (Refused, "protocol")
    assert f"runs isles {release}, but this process runs {RELEASE}. Upgrade the older one" in refused.text
    assert client.tick(1000.0) == []
