"""The sites' reports of their privacy budgets. Pure.

Each site enforces its own budget. The broker keeps a witness, so that a site notices a lost or outdated ledger, and it
ends the run once every site has spent its budget.
"""

from collections.abc import Collection
from typing import Final

from pydantic import BaseModel, TypeAdapter

from isles.brokers.base.events import Log
from isles.brokers.core.membership import Membership
from isles.brokers.store.index import Index
from isles.proto.messages import Error, Hello, PrivacyReport, Status
from isles.proto.run.sites import site_name

PRIVACY_BUDGETS: Final = "privacy_budgets"
"""Key of the index value that holds a `_SiteBudget` for each site that has one."""


class _SiteBudget(BaseModel):
    report: PrivacyReport
    has_stopped: bool = False
    """The budget is spent, and all work is settled."""


_STORED: Final = TypeAdapter(dict[str, _SiteBudget])


class PrivacyBudgets:
    """The newest report of each site with a privacy budget."""

    def __init__(self, index: Index, membership: Membership) -> None:
        self._index = index
        self._membership = membership
        self._sites = _STORED.validate_json(index.value(PRIVACY_BUDGETS) or b"{}")
        self._is_changed = False

    def join_error(self, hello: Hello, key_name: str) -> Error | None:
        """Return why a new incarnation of a worker may not join, if there is a reason."""
        text = self._refusal(hello, site_name(hello.id, key_name, hello.region))
        return Error(code="denied", text=text) if text else None

    def _refusal(self, hello: Hello, site: str) -> str:
        known, report = self._sites.get(site), hello.privacy
        if known is None and report is None:
            return ""
        if others := sorted(name for name in self._membership.live - {hello.id} if self._site_of(name) == site):
            return (
                f"Site {site} already has the worker {others[0]}, and a site with a privacy budget can have only one. "
                "Stop that worker and wait for its lease to end, or use its ID."
            )
        if known is not None and report is not None and report.ledger == known.report.ledger:
            if report.steps >= known.report.steps:
                return ""
            fault = f"has only {report.steps} of the"
        elif known is not None and known.report.steps:
            fault = "is missing or new, and lacks the"
        elif report is not None and site in self._contributors():
            return (
                f"Site {site} has contributed to this run without this privacy ledger, so the epsilon that it has "
                "spent is unknown. Restore its ledger if it had one, or start a new run."
            )
        else:
            return ""
        return (
            f"The privacy ledger of {hello.id} {fault} {known.report.steps} noisy steps that site {site} has reported. "
            "Start it with its PrivacyBudget and the newest ledger (privacy.json)."
        )

    def join(self, hello: Hello) -> None:
        """Record the first HELLO of a worker's incarnation."""
        site = self._site_of(hello.id)
        known = self._sites.get(site)
        if hello.privacy is not None:
            has_stopped = known is not None and known.has_stopped and hello.privacy.is_spent
            self._sites[site] = _SiteBudget(report=hello.privacy, has_stopped=has_stopped)
        elif known is None:
            return
        else:  # it has taken no step
            del self._sites[site]
        self._store()

    def hear(self, learner: str, report: PrivacyReport, *, is_drained: bool) -> list[Log]:
        """Record the report in a heartbeat. Heartbeats may overtake each other."""
        site = self._site_of(learner)
        known = self._sites.get(site)
        if known is None or report.ledger != known.report.ledger or report.steps < known.report.steps:
            return []
        was_stopped = known.has_stopped and report.steps == known.report.steps
        has_stopped = was_stopped or (report.is_spent and is_drained)
        self._sites[site] = _SiteBudget(report=report, has_stopped=has_stopped)
        self._is_changed |= self._sites[site] != known
        if was_stopped or not has_stopped:
            return []
        self._store()
        fields = {"site": site, "epsilon": report.epsilon, "delta": report.delta, "steps": report.steps}
        return [Log("info", "privacy.spent", fields)]

    @property
    def spent(self) -> set[str]:
        """The sites that may take no further step."""
        return {site for site, budget in self._sites.items() if budget.report.is_spent}

    @property
    def stopped(self) -> set[str]:
        """The sites that have spent their budgets, and whose work is settled."""
        return {site for site, budget in self._sites.items() if budget.has_stopped}

    def are_all_spent(self, retired: Collection[str]) -> bool:
        """Return whether every site that is live or has contributed has spent a privacy budget, or is retired."""
        stopped = self.stopped
        done = stopped.union(retired)
        if not stopped or any(budget.report.steps for site, budget in self._sites.items() if site not in done):
            return False
        return stopped.issuperset(map(self._site_of, self._membership.live)) and done >= self._contributors()

    def shown_in(self, status: Status) -> Status:
        """Add the budgets to the sites of a status."""
        reports = {site: budget.report for site, budget in self._sites.items()}
        sites = tuple(info.changed(privacy=reports.get(info.site)) for info in status.sites)
        return status.changed(sites=sites)

    def flush(self) -> None:
        """Store the reports. Call it in the transaction that accepts a contribution, so that its steps are counted."""
        if self._is_changed:
            self._store()

    def _site_of(self, learner: str) -> str:
        return self._membership.site_of(learner)

    def _contributors(self) -> set[str]:
        """Return the sites that have had work accepted, however long ago."""
        sites = {one.learner: site_name(one.learner, one.key_name, one.region) for one in self._index.learners()}
        return {sites[learner] for learner, tokens in self._index.tokens_accepted(sites).items() if tokens}

    def _store(self) -> None:
        self._index.put_value(PRIVACY_BUDGETS, _STORED.dump_json(self._sites))
        self._is_changed = False
