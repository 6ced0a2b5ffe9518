"""The sites of a run with private data: their sizes, their weights, paces and influence so far, and the start. Pure.

A site's weight is its declared number of examples, unless the operator chooses otherwise. The broker hands the weights
to the outer with each listing, and the outer records what it used, so they may change during a run.

A site is retired while its key is revoked, or once it has long been away. It counts again as soon as it is live.

The *known* sites are those with a worker key or, on a broker without keys, with a given weight. The start waits for
them, and a run that ends without one has failed.
"""

import json
import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Final

from isles.brokers.base.limits import RoutingSettings
from isles.brokers.core.ending import ABSENT_HEARTBEATS
from isles.brokers.core.membership import Membership
from isles.brokers.core.pacing import plan_paces
from isles.brokers.store.index import Index
from isles.proto.messages import LEARNERS_MAX, Hello, LearnerInfo, MergeRecord, Pace, SiteInfo
from isles.proto.run.record import RunRecord
from isles.proto.run.sites import AWAY, EQUAL, REVOKED, STEP_EXPONENT, parse_site_weights

SITES: Final = "sites"
SITES_AWAY: Final = "sites_away"
SITES_STARTED: Final = "sites_started"
"""Keys of small values in the index."""
PLAN_SECONDS_PER_LEARNER: Final = 0.002
"""Paces are planned again after this time for each learner, which keeps planning near 1% of the broker's time."""
SAME_SIZE_FACTOR: Final = 1.05
"""Loaders whose sizes are within this factor may read the same data set, or equal parts of it."""


@dataclass
class _Site:
    """A site's stored state. Sums are over the trained fragments."""

    num_examples: int = 0
    """0 if the site has declared no size."""
    batch_size: int = 0
    """The latest that one of its workers declared. It stands in for workers that this broker has not heard from."""
    influence: float = 0.0
    """Estimated length of the merged deltas, each counted with the factor that the outer step applied to it."""
    examples_merged: int = 0
    rounds_merged: int = 0


class Sites:
    """Registry of the sites. It is empty unless the run has the feature `private-sites`."""

    def __init__(self, index: Index, membership: Membership, settings: RoutingSettings) -> None:
        self._index = index
        self._membership = membership
        self._min_sites = settings.min_sites
        self._is_equal = settings.site_weights == EQUAL
        self._given = parse_site_weights(settings.site_weights)
        stored = json.loads(index.value(SITES) or b"{}")
        self._sites = {name: _Site(**fields) for name, fields in stored.items()}
        self._has_started = index.value(SITES_STARTED) is not None
        self._declared: dict[str, tuple[int, int]] = {}
        """Learner -> its number of examples and its batch size. Clients repeat HELLO after a broker restart."""
        self._ready: set[str] = set()
        """Until the start: the learners whose model is known to match the run's."""
        self._is_changed = False
        self._settings = settings
        self._away_seconds: dict[str, float] = json.loads(index.value(SITES_AWAY) or b"{}")
        """Site -> the time for which the run has gone on without it."""
        self._inferred: set[str] = set()
        """The learners whose size a callback read from their loader."""
        self._paces: dict[str, Pace] = {}
        self._plan_at = -math.inf
        self.key_names: Collection[str] | None = None
        """The names of the worker keys in the allow-list, or None on a broker without keys."""

    @property
    def is_in_use(self) -> bool:
        """Whether a site has joined, or the operator has set an option for sites."""
        return bool(self._sites or self._min_sites or self._is_equal or self._given)

    # --------------------------------------------------------------------------------------------------------- joining

    def refusal(self, site: str) -> str:
        """Return why a worker of this site cannot join, or an empty string."""
        if self._given and site not in self._given:
            return (
                f"The broker's --site-weights has no weight for the site {site}. Ask its operator to add one, or use "
                "the invite of a site that has one."
            )
        if site not in self._sites and len(self._sites) >= LEARNERS_MAX:
            return f"Site limit reached: the run has had {LEARNERS_MAX} sites. Use the invite of one of them."
        return ""

    def declare(self, hello: Hello) -> None:
        """Record the HELLO of a worker that has joined. A site's size is the largest that a live worker declares."""
        live = self._membership.live
        self._declared = {name: sizes for name, sizes in self._declared.items() if name in live}
        if hello.num_examples or hello.batch_size:
            self._declared[hello.id] = hello.num_examples, hello.batch_size
        if not self._has_started:
            self._ready = self._ready | {hello.id} if hello.manifest_digest else self._ready - {hello.id}
        name = self._membership.site_of(hello.id)
        self._inferred = (self._inferred & live) - {hello.id}
        if hello.is_size_inferred:
            self._inferred.add(hello.id)
        self._set_away({site: seconds for site, seconds in self._away_seconds.items() if site != name})
        before = self._sites.get(name)
        fields = asdict(before or _Site())
        fields["num_examples"] = max(self.declared_sizes(name), default=fields["num_examples"])
        fields["batch_size"] = hello.batch_size or fields["batch_size"]
        self._sites[name] = _Site(**fields)
        if self._sites[name] != before:
            self._store()

    def declared_sizes(self, site: str) -> set[int]:
        """Return the numbers of examples that the live workers of a site declare."""
        membership = self._membership
        workers = [name for name in self._declared.keys() & membership.live if membership.site_of(name) == site]
        return {self._declared[name][0] for name in workers} - {0}

    @property
    def present(self) -> set[str]:
        """Until the start: the sites with a live worker that is ready to train."""
        return set(map(self._membership.site_of, self._ready & self._membership.live))

    @property
    def known(self) -> set[str]:
        """The sites that the run expects. A list of weights admits no others."""
        if self.key_names is None:
            return set(self._given)
        names = {name for name in self.key_names if name in self._given or not self._given}
        return names.difference(map(str.strip, self._settings.spare_keys.split(",")))

    @property
    def num_awaited(self) -> int:
        """The further sites that must join before the first step."""
        if self._has_started:
            return 0
        return max(0, self._min_sites - len(self.present)) if self._min_sites else len(self.known - self.present)

    def missing(self, given_up: Collection[str]) -> set[str]:
        """Return the known sites that have not joined for the start, and later the sites that the model lacks.

        Those are the known ones without merged work, and those of `given_up` without which the run has gone on.
        """
        known = self.known
        if not self._has_started:
            return known - self.present
        merged = {name for name, site in self._sites.items() if site.rounds_merged}
        away = {site for site in given_up if self._away_seconds.get(site)}
        return (known - merged) | (away & (merged if self.key_names is None else known))

    def start_if_due(self) -> bool:
        """End the wait for good if enough sites are present. Return whether it ended now."""
        if self._has_started or self.num_awaited:
            return False
        self._index.put_value(SITES_STARTED, b"1")
        self._has_started = True
        self._ready.clear()
        return True

    # --------------------------------------------------------------------------------------------------------- weights

    def weights(self, sites: Collection[str], *, is_bounded: bool) -> dict[str, float]:
        """Return the weight of each of these sites, or nothing if the run weighs learners by their tokens.

        A site without a size counts as a typical one, so that it cannot switch the weights off for the others. With
        bounded influence, no site counts for more than the median, since a size may be false.
        """
        known = {site: weight for site in sites if (weight := self._own_weight(site))}
        if not known:
            return {}
        typical = statistics.median_low(known.values())
        limit = typical if is_bounded else math.inf
        return {site: min(known.get(site, typical), limit) for site in sites}

    def _own_weight(self, site: str) -> float:
        if self._given:
            return self._given.get(site, 0.0)
        return 1.0 if self._is_equal else float(self._sites.get(site, _Site()).num_examples)

    def lacks_size(self, site: str) -> bool:
        """Return whether the site's weight needs a size that it has not declared."""
        return not self._given and not self._own_weight(site)

    def with_weights(self, learners: Sequence[LearnerInfo], record: RunRecord) -> tuple[LearnerInfo, ...]:
        """Add each learner's site and that site's weight."""
        site_of = {info.learner: self._membership.site_of(info.learner) for info in learners}
        sites, is_bounded = {*self._members(), *site_of.values()}, record.sync.bounded_influence
        weights = self.weights(sites, is_bounded=is_bounded)
        if retired := self.retired:  # their accepted work is still merged
            remaining = self.weights(sites.difference(retired), is_bounded=is_bounded)
            weights = weights | remaining if remaining else {}
        return tuple(
            info.changed(site=site_of[info.learner], site_weight=weights.get(site_of[info.learner], 0.0))
            for info in learners
        )

    def _members(self) -> set[str]:
        """Return the sites that are live or have had work merged. One whose join failed is neither."""
        live = self._live()
        return {name for name, site in self._sites.items() if site.rounds_merged or name in live}

    def _live(self) -> set[str]:
        return set(map(self._membership.site_of, self._membership.live))

    # ------------------------------------------------------------------------------------------------------ retirement

    @property
    def retired(self) -> dict[str, str]:
        """The sites that no longer count, each with the reason."""
        reasons = {}
        for site in self._sites.keys() - self._live():
            if self.key_names is not None and site not in self.key_names:
                reasons[site] = REVOKED
            elif self._away_seconds.get(site, 0.0) >= self._settings.site_absence_seconds:
                reasons[site] = AWAY
        return reasons

    def count_absence(self, seconds: float, stopped: Collection[str]) -> None:
        """Add time in which the run was open. `stopped` are the sites that have spent their privacy budgets.

        Time counts only while another site is live or waits for the end, so a pause of the whole run retires nobody.
        """
        live, limit = self._live(), self._settings.site_absence_seconds
        away = {site: self._away_seconds.get(site, 0.0) for site in sorted(self._sites.keys() - live)}
        for site, before in away.items():
            if before < limit and (live or (stopped and site not in stopped)):
                away[site] = before + seconds
        self._set_away(away)

    def _set_away(self, away_seconds: dict[str, float]) -> None:
        if away_seconds != self._away_seconds:
            self._index.put_value(SITES_AWAY, json.dumps(away_seconds).encode())
            self._away_seconds = away_seconds

    # ---------------------------------------------------------------------------------------------------------- pacing

    def paces(self, record: RunRecord, now: float) -> dict[str, Pace]:
        """Return the pace of each learner that must wait. Only sites that train and have a weight take part."""
        if now < self._plan_at:
            return self._paces
        self._plan_at = now + PLAN_SECONDS_PER_LEARNER * self._membership.num_active
        learners = self._membership.unpaced_step_seconds(now - ABSENT_HEARTBEATS * self._settings.heartbeat_seconds)
        by_site: dict[str, dict[str, float]] = defaultdict(dict)
        for learner, seconds in learners.items():
            if self._own_weight(site := self._membership.site_of(learner)):
                by_site[site][learner] = seconds
        weights = self.weights(by_site, is_bounded=record.sync.bounded_influence)
        is_paced = by_site and not self._may_share_data(by_site)
        self._paces = plan_paces(by_site, weights, self._settings.max_site_slowdown) if is_paced else {}
        return self._paces

    def _may_share_data(self, learners: Mapping[str, Collection[str]]) -> bool:
        """Return whether nothing suggests that these sites differ, as with scripts that only keep their own sampler."""
        if self._min_sites or self._is_equal or self._given:
            return False
        sizes = [self._sites[site].num_examples for site in learners]
        return all(map(self._inferred.issuperset, learners.values())) and max(sizes) <= SAME_SIZE_FACTOR * min(sizes)

    # ------------------------------------------------------------------------------------------------------- influence

    def record_commit(self, recipe: MergeRecord) -> None:
        """Count a version of a trained fragment toward the influence of its sites."""
        total = math.fsum(merged.weight for merged in recipe.ingredients)
        in_round = set()
        for merged in recipe.ingredients:
            name = self._membership.site_of(merged.id.learner)
            site = self._sites.setdefault(name, _Site())
            share = merged.weight / total if total else 1 / len(recipe.ingredients)
            _, batch_size = self._declared.get(merged.id.learner, (0, site.batch_size))
            site.influence += recipe.fraction * share * merged.factor * merged.steps**STEP_EXPONENT
            site.examples_merged += batch_size * merged.steps
            site.rounds_merged += name not in in_round
            in_round.add(name)
        self._is_changed = True
        if any(self._sites[name].rounds_merged == 1 for name in in_round):  # a crash must not make the site missing
            self._store()

    def infos(self, record: RunRecord, paces: Mapping[str, Pace] | None = None) -> tuple[SiteInfo, ...]:
        """Describe the sites for the status, sorted by name."""
        members = sorted(self._members())[:LEARNERS_MAX]
        retired = self.retired
        if retired.keys() >= set(members):  # a consortium that has dissolved keeps its result
            retired = {}
        paced_by = {self._membership.site_of(learner): pace.site for learner, pace in (paces or {}).items()}
        weights = self.weights(set(members).difference(retired), is_bounded=record.sync.bounded_influence)
        total_weight = math.fsum(weights.values())
        total_influence = math.fsum(self._sites[name].influence for name in members)
        num_workers: Counter[str] = Counter()
        num_live: dict[str, int] = defaultdict(int)
        live = self._membership.live
        for learner in self._membership.active:
            name = self._membership.site_of(learner)
            num_workers[name] += 1
            num_live[name] += learner in live
        infos = []
        for name in members:
            site = self._sites[name]
            examples_per_pass = site.num_examples * record.sync.num_fragments if site.batch_size else 0
            info = SiteInfo(
                site=name,
                num_examples=site.num_examples,
                num_workers=num_workers[name],
                num_live=num_live[name],
                intended_share=weights.get(name, 0.0) / total_weight if weights else None,
                actual_share=site.influence / total_influence if total_influence else None,
                passes=site.examples_merged / examples_per_pass if examples_per_pass else None,
                paced_by=paced_by.get(name, ""),
                retired=retired.get(name, ""),
            )
            infos.append(info)
        return tuple(infos)

    def flush(self) -> None:
        """Write the influence to the index. A crash loses at most that of the versions since the last flush."""
        if self._is_changed:
            self._store()

    def _store(self) -> None:
        self._index.put_value(SITES, json.dumps({name: asdict(site) for name, site in self._sites.items()}).encode())
        self._is_changed = False
