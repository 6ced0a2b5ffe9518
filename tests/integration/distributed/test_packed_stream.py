"""Documents for a packing loader such as torchtitan's, on real ranks and with a real broker."""

from itertools import chain

import pytest
from integration.distributed.forms import Job
from integration.distributed.test_ranks import run

from isles.workers.integrations.packed_stream import DEALT_DOCUMENTS, RankDocuments
from isles.workers.learner.data.leased_stream import LeasedStream, StreamFiles
from isles.workers.learner.data.stream_shards import StreamSource

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def read_file(file, _):
    yield from ((document, 0.0) for document in range(100 * file, 100 * file + 100))
    return 0.0


def read(folder, form):
    """Return the documents of four steps. The second data rank needs five times as many as the first."""
    job, seen = Job(form), []
    with run(folder) as arguments, job.join(**arguments) as learner:
        documents = RankDocuments(learner.data_rank, learner.data_world_size)
        documents.stream = LeasedStream(learner.engine, StreamFiles([StreamSource(8, read_file)]))
        batches = iter(documents)
        for _ in range(4):
            seen += documents.take_step(batches, DEALT_DOCUMENTS // 2 * (5 if learner.data_rank else 1))
            documents.stream.step(1)
    return seen


def test_ranks_with_unequal_needs_get_each_document_once_and_a_restart_repeats_none(ranks, tmp_path):
    first = sorted(chain(*ranks(2).run(read, tmp_path, "ddp")))
    assert first == list(range(12 * DEALT_DOCUMENTS))
    later = list(chain(*ranks(2).run(read, tmp_path, "ddp")))
    assert len({*first, *later}) == 2 * len(first)


def test_pipeline_stages_get_the_same_documents(ranks, tmp_path):
    assert ranks(2).run(read, tmp_path, "pipeline") == [list(range(2 * DEALT_DOCUMENTS))] * 2
