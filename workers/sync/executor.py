"""Moved to `isles.workers.session.executor`."""

from isles.workers.session.executor import SyncExecutor as SyncExecutor, prefetched_first as prefetched_first  # noqa: PLC0414  # fmt: skip  # isort: skip
