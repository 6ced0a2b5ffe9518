"""A learner follows the codec that each version announces, and the outer merges all of them."""

import pytest

from isles import SyncSettings
from isles.outer.rounds.automatic import CodecRule, IntervalRule
from isles.proto.messages import AskHistory
from isles.proto.rules.automatic import CODECS
from isles.workers.learner.comm import thread
from isles.workers.learner.comm.delta_encoding import encode_delta

pytestmark = pytest.mark.long


def test_the_codec_may_change_with_every_version(cluster, monkeypatch):
    sent = {}

    def encode_and_record(*arguments):
        encoded = encode_delta(*arguments)
        sent[encoded.contribution.id] = encoded.contribution.codec
        return encoded

    monkeypatch.setattr(thread, "encode_delta", encode_and_record)
    monkeypatch.setattr(CodecRule, "choose", lambda rule, *_: CODECS[(rule.run.head.version + 1) % len(CODECS)])
    monkeypatch.setattr(IntervalRule, "choose", lambda *_: (5, "schedule"))
    cluster.start_outer()
    with cluster.make(sync=SyncSettings(num_fragments=1)) as toy:
        toy.train_to(len(CODECS))
    versions = cluster.ask(AskHistory(fragment=0, first=1, num_max=len(CODECS))).versions
    assert [one.codec for one in versions] == [*CODECS[1:], CODECS[0]]
    assert [sent[one.recipe.ingredients[0].id] for one in versions] == list(CODECS)
