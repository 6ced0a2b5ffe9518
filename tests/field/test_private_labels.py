"""A site whose private data has labels that the run lacks is told so, and the broker is not."""

import pytest
import zmq

from isles.ops.settings import section_models
from isles.proto.config.loader import Override, resolve
from isles.proto.errors import ConfigError
from isles.proto.header_compression import expand
from isles.proto.messages import _DICTIONARY
from support.text_classifiers import save_classifier, write_table

pytestmark = pytest.mark.long


def test_the_other_labels_of_a_site_are_never_sent(address, join, tmp_path, monkeypatch):
    model, sent, send = save_classifier(tmp_path / "base"), [], zmq.Socket.send

    def record(socket, data, *arguments, **keywords):
        sent.append(bytes(expand(bytes(data), _DICTIONARY)))
        return send(socket, data, *arguments, **keywords)

    def work(name, data):
        values = {"worker.broker": address, "worker.id": name, "worker.drain_timeout_seconds": "0.2"}
        values |= {"run.tokens": "1000", "task.model": model, "task.data": data, "task.private_data": "true"}
        values["worker.checkpoint_dir"] = str(tmp_path / "checkpoints")
        config = resolve(section_models(), flags=[Override(key, value, "the test") for key, value in values.items()])
        join(config)

    monkeypatch.setattr(zmq.Socket, "send", record)
    work("first", write_table(tmp_path / "a.csv"))
    with pytest.raises(ConfigError, match="does not have: 'rare illness'"):
        work("second", write_table(tmp_path / "b.csv", {"tool": "saw", "rare illness": "x"}))
    assert any(b"colour" in frame for frame in sent)  # the run's own labels are declared
    assert not any(b"illness" in frame for frame in sent)
