"""The end of a run at the broker: who may still contribute, when the model is final, and a raised budget."""

import itertools

import pytest

from isles.brokers.core import ledger
from isles.brokers.core.ending import RUN_END, StoredEnd, stored_end
from isles.ops.monitor.stored_run import view_of_index
from isles.proto.messages import (
    UNUSED_REASON,
    Accepted,
    AskHeads,
    AskStatus,
    AskVersion,
    Committed,
    Constrain,
    ConstrainedFragment,
    Done,
    Finish,
    Lease,
    Leave,
    List,
    Offer,
    Progress,
    RaiseBudget,
    Rejected,
    Rejection,
    RunState,
    Settle,
    Upload,
    Welcome,
)
from isles.proto.run.record import Budget
from support.broker_harness import blob_of

LEASE_SECONDS = 10.0


class Run:
    """A run with a budget of 1000 tokens and two fragments, and an outer that merges on request."""

    def __init__(self, broker, outer, contribute, payload, commit_of):
        self.broker, self.outer = broker, outer
        self._contribute, self._payload, self._commit_of = contribute, payload, commit_of
        self._numbers = itertools.count(1)
        creator = broker.client("worker", "founder")
        creator.join()
        creator.ask(Leave())

    def learner(self, name, incarnation="a1" * 8):
        client = self.broker.client("worker", name, incarnation)
        client.join()
        client.ask(Progress(steps=1, step_seconds=0.1))
        return client

    def offer(self, client, fragment=0, tokens=10):
        number, base = next(self._numbers), self.versions[fragment]
        self.last = self._contribute(client, number, fragment=fragment, base=base, tokens=tokens)
        return client.send(Offer(contribution=self.last), self._payload(client, number))

    def merge(self, fragment=0):
        listing, update = self.outer.ask(List(fragment=fragment)), f"update {next(self._numbers)}".encode()
        self.outer.send(Upload(blob=blob_of(update)), update)
        fields = {"base": listing.head.version, "fragment": fragment, "commit_id": f"{next(self._numbers):016x}"}
        assert isinstance(self.outer.ask(self._commit_of(listing.pending, update=update, **fields)), Committed)

    def train(self, client, tokens=1000):
        for fragment in (0, 1):
            assert isinstance(self.offer(client, fragment, tokens), Accepted)
            self.merge(fragment)

    def wait(self, seconds, *live, steps=1):
        for _ in range(int(seconds)):
            self.broker.advance(1.0)
            for client in live:
                client.ask(Progress(steps=steps, step_seconds=0.1))

    def restart(self):
        self.broker.restart()
        self.outer.join()
        self.outer.ask(Lease(fragments=(0, 1)))

    def raise_budget(self, **budget):
        operator = self.broker.client("operator", "change")
        operator.join()
        return operator.ask(RaiseBudget(budget=Budget(**budget)))

    @property
    def versions(self):
        return tuple(head.version for head in self.broker.index.heads())

    @property
    def status(self):
        return self.outer.ask(AskStatus())

    @property
    def state(self):
        return self.status.run_state


@pytest.fixture
def run(broker, outer, contribute, payload, commit_of):
    return Run(broker, outer, contribute, payload, commit_of)


@pytest.fixture
def final(run):
    """A run that one learner has finished and left."""
    anna = run.learner("anna")
    run.train(anna)
    anna.ask(Leave())
    assert run.state.final_versions == (1, 1)
    return run


def is_unused(answer):
    return isinstance(answer, Rejected) and answer.reason == UNUSED_REASON


def drained(client):
    return client.ask(Progress(steps=1, is_draining=True, is_drained=True)).run_state


def test_the_model_is_final_once_all_live_learners_have_drained(run):
    anna, boris = run.learner("anna"), run.learner("boris")
    run.train(anna, 999)
    assert drained(anna) == RunState(budget=Budget(tokens=1000))
    anna.ask(Progress(steps=1))
    run.train(anna, 1)
    assert drained(anna) == RunState(budget=Budget(tokens=1000), is_finished=True, num_awaited=1)
    assert isinstance(run.offer(boris), Accepted)
    run.merge()
    assert drained(boris).final_versions == (3, 2)
    assert anna.ask(AskHeads()).run_state.final_versions == (3, 2)
    assert [one for one in run.broker.events() if one in ("budget.reached", "model.final")] == [
        "budget.reached",
        "model.final",
    ]
    assert is_unused(run.offer(boris))


def test_late_work_is_settled_as_unused_without_an_upload(final):
    late, stored_bytes = final.learner("late"), final.broker.index.stored_bytes()
    for _ in range(2 * final.broker.settings.quarantine_rejections):
        assert is_unused(final.offer(late))
    assert is_unused(late.ask(Offer(contribution=final.last)))
    row = late.ask(AskVersion(fragment=0)).row
    assert (row.id, row.state, row.reason) == (final.last.id, "rejected", UNUSED_REASON)
    status = final.status
    assert status.totals.unused == 2 * final.broker.settings.quarantine_rejections
    assert status.totals.unused == final.broker.events().count("contribution.unused")
    assert (status.totals.rejected, status.warnings, sum(status.num_pending.values())) == (0, (), 0)
    assert final.broker.index.stored_bytes() == stored_bytes


def test_a_repeated_offer_of_merged_work_is_not_called_unused(run):
    anna = run.learner("anna")
    run.train(anna)
    assert drained(anna).final_versions
    assert anna.ask(Offer(contribution=run.last)).version == 1


@pytest.mark.parametrize("name", ["carla", "boris"], ids=["newcomer", "restarted"])
def test_a_process_that_starts_after_the_finish_is_neither_merged_nor_awaited(run, name):
    anna, _ = run.learner("anna"), run.learner("boris")
    run.train(anna)
    late = run.learner(name, "b2" * 8)
    assert is_unused(run.offer(late))
    listed = {one.learner: one.is_draining for one in run.outer.ask(List(fragment=0)).learners}
    assert (listed["anna"], listed[name]) == (False, True)
    assert drained(anna).num_awaited == (name != "boris")


@pytest.mark.parametrize(("merged", "expected"), [(994, []), (995, ["anna"]), (1000, ["anna"])])
def test_a_learner_is_listed_as_drained_by_fragment_once_the_budget_is_trained(run, merged, expected):
    anna, boris = run.learner("anna"), run.learner("boris")
    run.train(anna, merged)
    anna.ask(Progress(steps=2, is_draining=True, unmerged=((1, 0), (1, 5))))
    boris.ask(Progress(steps=2, unmerged=((1, 5), (1, 0))))
    listed = [run.outer.ask(List(fragment=fragment)).learners for fragment in (0, 1)]
    assert [[one.learner for one in learners if one.is_drained] for learners in listed] == [expected, []]


def test_a_dead_learner_is_awaited_for_its_lease(run):
    anna, dead = run.learner("anna"), run.learner("dead")
    run.train(anna)
    anna.ask(Leave())
    run.wait(LEASE_SECONDS)
    assert (run.state.num_awaited, run.state.final_versions) == (1, ())
    run.wait(1)
    assert run.state.final_versions == (1, 1)
    assert is_unused(run.offer(dead))


def test_a_learner_absent_from_the_last_rounds_is_not_awaited(run):
    anna, sleeper = run.learner("anna"), run.learner("sleeper")
    for _ in range(4):
        run.wait(1, anna)
        run.train(anna, 250)
    assert drained(anna).final_versions == (4, 4)
    assert is_unused(run.offer(sleeper))


def test_a_hung_learner_is_not_awaited(run):
    anna, hung = run.learner("anna"), run.learner("hung")
    run.train(anna)
    anna.ask(Leave())
    run.wait(LEASE_SECONDS + 2, hung)
    assert run.state.final_versions == (1, 1)


def test_a_learner_that_is_still_loading_is_awaited_for_one_lease(run):
    anna, loading = run.learner("anna"), run.broker.client("worker", "loading")
    loading.join()
    run.train(anna)
    anna.ask(Leave())
    run.wait(LEASE_SECONDS, loading, steps=0)
    assert not run.state.final_versions
    run.wait(1, loading, steps=0)
    assert run.state.final_versions


def test_a_learner_with_a_long_step_is_awaited(run):
    anna, slow = run.learner("anna"), run.learner("slow")
    run.train(anna)
    anna.ask(Leave())
    for _ in range(60):
        slow.ask(Progress(steps=1, step_seconds=60.0))
        run.wait(1)
    assert isinstance(run.offer(slow), Accepted)


@pytest.mark.parametrize("is_merged", [True, False])
def test_the_model_is_not_final_while_accepted_work_is_pending(run, is_merged):
    anna = run.learner("anna")
    run.train(anna)
    run.offer(anna)
    pending = run.last.id
    anna.ask(Leave())
    run.wait(60)
    assert run.state == RunState(budget=Budget(tokens=1000), is_finished=True)
    assert is_unused(run.offer(run.learner("late")))
    if is_merged:
        run.merge()
    else:
        run.outer.ask(Settle(fragment=0, epoch=1, rejections=(Rejection(id=pending, reason="too far"),)))
    assert run.state.final_versions == (1 + is_merged, 1)


def test_an_upload_that_began_before_the_model_was_final_is_unused(run, contribute, payload):
    anna, sleeper = run.learner("anna"), run.learner("sleeper")
    run.broker.is_disk_slow = True
    offer = Offer(contribution=contribute(sleeper, 1, data=b"small"))
    sleeper.send(offer, b"small")
    held, run.broker.waiting, run.broker.is_disk_slow = run.broker.waiting, [], False
    run.wait(LEASE_SECONDS + 1)
    run.train(anna)
    assert drained(anna).final_versions
    run.broker.waiting = held
    run.broker.run_disk_io()
    assert is_unused(run.broker.sent[-1].message)
    assert not run.broker.index.pending(0)


def test_a_final_model_stays_final_after_a_restart(run):
    anna = run.learner("anna")
    run.train(anna)
    assert drained(anna).final_versions
    run.restart()
    anna.join()
    assert is_unused(run.offer(anna))
    assert run.state.final_versions == (1, 1)


@pytest.mark.parametrize("is_stored", [True, False], ids=["restart", "upgrade"])
def test_a_restart_during_the_drain_keeps_the_work_of_live_learners(run, is_stored):
    anna, boris, _ = run.learner("anna"), run.learner("boris"), run.learner("dead")
    run.train(anna)
    anna.ask(Leave())
    if not is_stored:
        run.broker.index.delete_value(RUN_END)
    run.broker.now += 3600
    run.restart()
    run.wait(LEASE_SECONDS + 5)
    assert run.state.num_awaited == 2
    boris.join()
    assert isinstance(run.offer(boris), Accepted)
    run.merge()
    assert not drained(boris).final_versions
    run.wait(6)
    assert run.state.final_versions == (2, 1)


def test_a_run_that_a_release_finished_is_final_before_anyone_joins(run):
    anna, sleeper = run.learner("anna"), run.learner("sleeper")
    for _ in range(4):
        run.wait(2, anna)
        run.train(anna, 250)
    anna.ask(Leave())
    run.broker.index.delete_value(RUN_END)
    run.broker.restart()
    sleeper.join()
    assert is_unused(run.offer(sleeper))


def test_a_raised_budget_is_stored_and_reopens_the_run(final):
    assert final.raise_budget(tokens=1500) == Done(request=2)
    final.restart()
    assert (final.state, final.status.progress) == (RunState(budget=Budget(tokens=1500)), pytest.approx(2 / 3))
    assert final.outer.ask(List(fragment=0)).budget == Budget(tokens=1500)
    anna = final.learner("anna", "b2" * 8)
    final.train(anna, 500)
    assert drained(anna).final_versions == (2, 2)


def test_a_learner_that_had_drained_is_awaited_again_under_a_raised_budget(run):
    anna, boris = run.learner("anna"), run.learner("boris")
    run.train(anna)
    drained(boris)
    run.raise_budget(tokens=1001)
    run.train(anna, 1)
    assert drained(anna).num_awaited == 1


def test_a_budget_raised_in_the_stopped_store_reopens_the_run(final, record):
    ledger.put_run_record(final.broker.index, record.model_copy(update={"budget": Budget(tokens=2000)}))
    final.restart()
    assert isinstance(final.offer(final.learner("late")), Accepted)


def test_a_repeated_request_does_not_reopen_the_run(final):
    assert isinstance(final.raise_budget(tokens=1000), Done)
    assert final.state.final_versions
    assert "run.changed" not in final.broker.events()


@pytest.mark.parametrize(("budget", "text"), [({"tokens": 999}, "can lower"), ({"rounds": 5000}, "unit")])
def test_a_smaller_budget_or_another_unit_is_refused(final, budget, text):
    assert text in final.raise_budget(**budget).text
    assert final.state.budget == Budget(tokens=1000)


def test_a_process_may_state_any_past_budget(final):
    final.raise_budget(tokens=2000)
    final.raise_budget(tokens=3000)
    client = final.broker.client("worker", "anna", "b2" * 8)
    for tokens in (1000, 2000, 3000):
        welcome = client.join(stated={"budget.tokens": tokens})
        assert isinstance(welcome, Welcome)
        assert welcome.run_record.budget == Budget(tokens=3000)
    assert "isles change" not in client.join(stated={"budget.tokens": 1500}).text
    assert "isles change --broker ADDRESS --tokens 4000" in client.join(stated={"budget.tokens": 4000}).text


def finish(run):
    operator = run.broker.client("operator", "finish")
    operator.join()
    return operator.ask(Finish())


def stored_reason(run):
    end = stored_end(run.broker.index, ledger.run_record(run.broker.index))
    return end and end.reason


@pytest.mark.parametrize("tokens", [1000, 2000])
def test_an_operator_ends_the_run_until_it_is_given_a_budget_again(run, tokens):
    anna = run.learner("anna")
    run.train(anna, 300)
    assert isinstance(finish(run), Done)
    assert (run.state.is_stopped_early, run.state.num_awaited) == (True, 1)
    run.train(anna, 100)
    assert drained(anna).final_versions == (2, 2)
    run.restart()
    finish(run)
    for status in (run.status, view_of_index(run.broker.index, "").status):
        assert (status.progress, status.shown_progress, status.early_stop) == (1, 0.4, None)
        assert status.run_state.final_versions == (2, 2)
    assert stored_reason(run) == "operator"
    run.raise_budget(tokens=tokens)
    assert (run.state.is_finished, stored_reason(run)) == (False, None)


def test_a_script_ends_the_run_under_its_own_name(run):
    anna = run.learner("anna")
    run.train(anna, 300)
    assert isinstance(anna.ask(Finish()), Done)
    finish(run)
    assert drained(anna).final_versions == (1, 1)
    assert view_of_index(run.broker.index, "").health.summary.startswith("The script of worker anna has ended the run")
    run.raise_budget(tokens=1000)
    finish(run)
    assert (run.state.is_finished, run.status.ended_by_worker) == (True, "")


def test_a_worker_cannot_end_a_run_with_private_data(run):
    anna, state = run.learner("anna"), run.broker.router.state
    state.extend_run(state.record.model_copy(update={"task_settings": {"private_data": True}}))
    assert "cannot end a run with private data" in anna.ask(Finish()).text
    assert not run.state.is_finished


def test_a_spent_budget_stays_the_reason_and_is_derived_if_no_end_is_stored(final):
    finish(final)
    assert stored_reason(final) == "budget"
    final.broker.index.delete_value(RUN_END)
    assert stored_reason(final) == "budget"


def test_the_stored_status_names_an_end_by_privacy_budgets(run):
    end = StoredEnd(budget=Budget(tokens=1000), is_final=True, is_privacy_spent=True)
    run.broker.index.put_value(RUN_END, end.model_dump_json().encode())
    assert view_of_index(run.broker.index, "").health.summary == "Every site has spent its privacy budget."


@pytest.mark.parametrize("cause", ["is_privacy_spent", "is_patience_spent"])
def test_finishing_keeps_an_end_from_lapsing(run, cause):
    ending, record = run.broker.router.state.ending, ledger.run_record(run.broker.index)
    ending.review(record, (), 0.0, **{cause: True})
    ending.finish_now(record, "finish", 0.0)
    run.restart()
    run.learner("late")
    assert (stored_reason(run), run.state.final_versions) == ("operator", (0, 0))


def constrain(client, payload=b"constrained", final_versions=(1, 1), fragments=(1,), *, is_uploaded=True):
    if is_uploaded:
        client.send(Upload(blob=blob_of(payload)), payload)
    blob = blob_of(payload)
    parts = [ConstrainedFragment(fragment=one, parameters_digest=blob.digest, parameters=blob) for one in fragments]
    return client.ask(Constrain(final_versions=final_versions, fragments=tuple(parts)))


def with_constraints(run, name):
    (client := run.learner(name)).ask(Progress(steps=1, has_constraints=True))
    return client


def test_the_first_constrained_model_is_final_until_the_budget_is_raised(final):
    anna, boris = with_constraints(final, "anna"), final.learner("boris")
    assert isinstance(constrain(anna), Done)
    assert isinstance(constrain(boris, b"another mask"), Done)
    final.restart()
    assert (final.state.final_versions, final.state.is_constrained, final.state.has_constraints) == ((1, 2), True, True)
    reply = final.learner("clara").ask(AskVersion(fragment=1, base_version=1))
    assert (reply.snapshot.parameters, reply.updates) == (blob_of(b"constrained"), ())
    assert (reply.head.constrained_by, reply.head.tokens_total, reply.head.is_retained) == ("anna", 1000, True)
    final.raise_budget(tokens=2000)
    assert not final.state.is_constrained


@pytest.mark.parametrize(
    "fault", [{"final_versions": (1, 0)}, {"fragments": (0, 0)}, {"fragments": (2,)}, {"is_uploaded": False}]
)
def test_an_invalid_constrained_model_changes_nothing(final, fault):
    assert constrain(with_constraints(final, "anna"), **fault).code == "broken-rule"
    assert (final.state.final_versions, final.state.is_constrained) == ((1, 1), False)


def test_a_model_that_is_not_final_cannot_be_replaced(run):
    assert constrain(with_constraints(run, "anna"), final_versions=()).code == "broken-rule"


def test_no_worker_replaces_the_model_under_bounded_influence(final):
    record = ledger.run_record(final.broker.index)
    bounded = record.with_sync(record.sync.model_copy(update={"bounded_influence": True}))
    ledger.put_run_record(final.broker.index, bounded)
    final.restart()
    assert "no worker may replace" in constrain(with_constraints(final, "anna")).text


def test_a_run_is_at_rest_once_all_workers_have_drained_and_their_work_is_merged(run):
    anna, boris = run.learner("anna"), run.learner("boris")
    drained(anna)
    assert not anna.ask(AskHeads()).is_at_rest
    run.offer(boris)
    drained(boris)
    assert not anna.ask(AskHeads()).is_at_rest
    run.merge()
    assert anna.ask(AskHeads()).is_at_rest
