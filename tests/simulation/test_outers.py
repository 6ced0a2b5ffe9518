"""In simulated runs with faults, the outers divide the fragments and take over from each other."""

import pytest

from isles.brokers.core.leases import Leases
from isles.ops.simulation.simulator import Simulator
from isles.outer.service import Outer


@pytest.mark.long
def test_outers_hand_fragments_over_and_take_them_from_a_failed_one(monkeypatch):
    grant, seen = Leases.grant, set()

    def watch(self, fragments, holder, incarnation, now):
        before = self._index.leases()
        epochs, is_new = grant(self, fragments, holder, incarnation, now)
        moved = [before[one] for one in epochs if one in before and before[one].holder != holder]
        seen.update("handed over" if lease.is_released else "taken over" for lease in moved)
        if len({info.holder for info in self.infos(now) if info.expires_seconds > 0}) == 2:
            seen.add("divided")
        return epochs, is_new

    monkeypatch.setattr(Leases, "grant", watch)
    for simulator in map(Simulator, range(40)):
        if simulator.scenario.record.sync.num_fragments > 1:
            seen.clear()
            assert not simulator.run().fault
            assert "divided" in seen
            if len(seen) == 3:
                break
    assert seen == {"divided", "handed over", "taken over"}


@pytest.mark.long
def test_merges_recoveries_and_checkpoints_overlap_and_tasks_overtake_each_other(monkeypatch):
    work, seen, unfinished = Outer.work, set(), {}

    def watch(self, call, then):
        resources, tasks = self._resources, unfinished.setdefault(self, [])
        counts = {
            "merges": resources.merges.num_started - resources.recoveries.num_started,
            "recoveries": resources.recoveries.num_started,
            "checkpoints": resources.checkpoints.num_started,
        }
        seen.update(kind for kind, count in counts.items() if count > 1)

        def finish(result):
            if tasks[0] is not call:
                seen.add("overtaken")
            tasks.remove(call)
            then(result)

        tasks.append(call)
        work(self, call, finish)

    monkeypatch.setattr(Outer, "work", watch)
    for simulator in map(Simulator, range(60)):
        if simulator.scenario.record.sync.num_fragments > 2 and len(seen) < 4:
            assert not simulator.run().fault
    assert seen == {"merges", "recoveries", "checkpoints", "overtaken"}
