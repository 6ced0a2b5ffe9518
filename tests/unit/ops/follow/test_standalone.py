"""A follower's restart, with a broker that does not answer."""

from contextlib import closing

from isles.ops.compose.results import ComposeHints
from isles.ops.follow.ending import Ending
from isles.ops.follow.hints import Hints
from isles.ops.follow.live import SilentDisplay
from isles.ops.follow.outcome import End
from isles.ops.follow.result_folder import Memory, ResultFolder
from isles.ops.follow.standalone import FollowRequest, StandaloneFollower
from isles.ops.follow.summary import Summary
from isles.ops.monitor.client import BrokerEndpoint
from isles.ops.monitor.status_poller import poll_broker
from isles.proto.observability.logs import ListLogger
from isles.proto.runtime.clock import SystemClock
from support.ports import free_address


def test_a_stored_end_is_not_sent_before_the_broker_confirms_it(tmp_path):
    folder, endpoint = ResultFolder(tmp_path), BrokerEndpoint(str(free_address()))
    with folder.following(), closing(poll_broker(endpoint)) as poller:
        folder.write_memory(memory := Memory(store="s", ending="earlier", end_event={"status": "finished"}))
        request = FollowRequest(endpoint, folder, Hints(), on_event=["cat"])
        follower = StandaloneFollower(request, poller, SilentDisplay(), logger=ListLogger(), clock=SystemClock())
        follower.run(iter([False, False, True]).__next__)
    assert folder.read_memory() == memory
    assert not folder.errors("on-event").exists()


def test_a_restart_copies_the_best_model_of_a_run_that_has_ended(tmp_path):
    folder, endpoint = ResultFolder(tmp_path / "results"), BrokerEndpoint(str(free_address()))
    (best := tmp_path / "volume/best").mkdir(parents=True)
    (best / "validation.json").write_text('{"run": "main", "validation_loss": 2}')
    with folder.following(), closing(poll_broker(endpoint)) as poller:
        folder.write_memory(Memory(store="s", ending="same"))
        folder.summary.write_text(Summary(status="finished", task="").model_dump_json())
        request = FollowRequest(endpoint, folder, ComposeHints(endpoint, folder.path, folder.path, best.parent))
        follower = StandaloneFollower(request, poller, SilentDisplay(), logger=ListLogger(), clock=SystemClock())
        follower._advance(Ending("same", End("finished", "")))
    assert (folder.intermediate_models / "best/validation.json").exists()


def test_all_results_of_another_run_are_set_aside(tmp_path):
    names = {"model", "merged", "best", "models", "undone-3-model", "summary.json"}
    for name in (*names, "notes.txt"):
        (tmp_path / name).touch()
    assert {path.name for path in ResultFolder(tmp_path).set_results_aside().iterdir()} == names
