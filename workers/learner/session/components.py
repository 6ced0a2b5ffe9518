"""The objects that make up a learner while it is in a run."""

from dataclasses import dataclass

from isles.workers.learner.comm.queues import RequestShards
from isles.workers.learner.comm.run_progress import RunProgress
from isles.workers.learner.comm.thread import CommThread
from isles.workers.learner.session.checkpoint_schedule import CheckpointSchedule
from isles.workers.learner.session.executor import SyncExecutor
from isles.workers.learner.session.progress import OwnProgress
from isles.workers.learner.session.validation import SiteValidation
from isles.workers.learner.sync.state_machine import SyncStateMachine
from isles.workers.learner.tensors.inspection import ModelTensors


@dataclass(kw_only=True)
class Components:
    """Built by `Startup`. With several ranks, they exist only on the leader."""

    store: str
    """The name of the run's store."""
    data_seed: int
    tensors: ModelTensors
    machine: SyncStateMachine
    executor: SyncExecutor
    comm_thread: CommThread
    run_progress: RunProgress
    own_progress: OwnProgress
    checkpoints: CheckpointSchedule
    validation: SiteValidation
    shard_request: RequestShards | None = None
    """The latest request for data shards."""
