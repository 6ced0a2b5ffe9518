"""Seeds whose learners form three sites of unequal size, and wait for two of them.

The second learner is a fourth site, which leaves for good when that learner drains.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from isles.brokers.base.limits import RoutingSettings
from isles.ops.simulation.network import REGIONS
from isles.outer.rounds.site_weights import SCALE_MAX
from isles.proto.messages import Hello, MergeRecord, SiteInfo
from isles.proto.run.record import RunRecord

SEED_PERIOD: Final = 31
"""With SEED_OFFSET, selects the seeds. Some of them also have relays, or are automatic."""
SEED_OFFSET: Final = 27
MIN_SITES: Final = 2
LEAVING_SITE: Final = "leaving"
ABSENCE_SECONDS: Final = 3.0
"""Absence after which a site is retired. It is so short that faults also retire sites which then return."""
SIZES: Final = dict(zip(REGIONS, (800, 100, 30), strict=True)) | {LEAVING_SITE: 400}
"""Site -> its number of examples."""


def is_sites_seed(seed: int) -> bool:
    return seed % SEED_PERIOD == SEED_OFFSET


def with_wait(seed: int, routing: RoutingSettings) -> RoutingSettings:
    """Make the broker hold the start, and retire sites early, if the seed has sites."""
    update = {"min_sites": MIN_SITES, "site_absence_seconds": ABSENCE_SECONDS}
    return routing.model_copy(update=update) if is_sites_seed(seed) else routing


def declaring(hello: Hello, site: str, record: RunRecord) -> Hello:
    """Return the HELLO of a learner at this site whose model has been checked."""
    return hello.changed(region=site, num_examples=SIZES[site], batch_size=1, manifest_digest=record.manifest_digest)


class SitesChecker:
    """Checks that no work precedes the start, that merges follow the sites' sizes, and that absent sites retire."""

    def __init__(self) -> None:
        self.site_of: dict[str, str] = {}
        """The learners that were started."""
        self.joined: set[str] = set()
        """The sites of those that the broker has admitted."""
        self.num_full_weights = 0
        """How often a site's learners had its whole weight in a version."""
        self.has_seen_retirement = False
        """Whether the site that leaves for good was retired."""
        self._absent_since: float | None = None

    def on_joined(self, learner: str) -> None:
        self.joined.add(self.site_of[learner])

    def on_accepted(self) -> None:
        assert len(self.joined) >= MIN_SITES, "work was accepted before enough sites had joined"

    def on_version(self, recipe: MergeRecord) -> None:
        weights: dict[str, float] = defaultdict(float)
        for merged in recipe.ingredients:
            assert 0 < merged.scale <= SCALE_MAX, "a delta's scale is out of bounds"
            weights[self.site_of[merged.id.learner]] += merged.weight
        for site, weight in weights.items():
            is_full = math.isclose(weight, SIZES[site])
            assert is_full or weight < SIZES[site], f"site {site} counts for more than its size"
            self.num_full_weights += is_full

    def on_status(self, sites: Sequence[SiteInfo], now: float, flush_seconds: float) -> None:
        """Check the broker's table of sites. Call it regularly once the faults have ended."""
        assert not any(site.retired and site.num_live for site in sites), "a live site is retired"
        counted = [site for site in sites if not site.retired]
        total = sum(SIZES[site.site] for site in counted)
        for site in sites:
            share = 0.0 if site.retired else SIZES[site.site] / total
            assert math.isclose(site.intended_share or 0.0, share), f"site {site.site} has the wrong share"
        self.has_seen_retirement |= any(site.retired for site in sites if site.site == LEAVING_SITE)
        is_absent = any(site.site == LEAVING_SITE and not site.num_live for site in counted)
        if not is_absent or not any(site.num_live for site in sites):
            self._absent_since = None
        elif self._absent_since is None:
            self._absent_since = now
        else:
            assert now - self._absent_since <= ABSENCE_SECONDS + 2 * flush_seconds, "a site that has left still counts"

    def check_end(self) -> None:
        assert self.num_full_weights, "no site ever counted by its size"
