"""Quorum rules: whether enough learners, or all of them, have contributed to a round. No I/O."""

from collections.abc import Collection, Sequence

from isles.proto.messages import LearnerInfo


def live_learners(learners: Sequence[LearnerInfo]) -> frozenset[str]:
    """Return the IDs of the learners that recently contacted the broker."""
    return frozenset(info.learner for info in learners if info.is_live)


def members_of(learners: Sequence[LearnerInfo]) -> tuple[LearnerInfo, ...]:
    """Return the learners that a round waits for, and whose measurements the automatic rules use."""
    return tuple(info for info in learners if not info.is_straggler) or tuple(learners)


def able_learners(learners: Sequence[LearnerInfo], contributors: Collection[str]) -> frozenset[str]:
    """Return the live learners that have contributed or still can.

    A draining learner with nothing left to submit does not raise the quorum. Otherwise two draining learners could wait
    for each other forever.
    """
    return frozenset(
        info.learner for info in learners if info.is_live and (not info.is_draining or info.learner in contributors)
    )


def num_present(learners: Sequence[LearnerInfo]) -> int:
    """Count the learners that satisfy `outer.require_learners`.

    Live learners always count. Once none is training, learners that drained and left also count. Otherwise the final
    contributions of a clean shutdown would never be merged.
    """
    num_live = sum(info.is_live for info in learners)
    if any(info.is_live and not info.is_draining for info in learners):
        return num_live
    return num_live + sum(info.is_draining and not info.is_live for info in learners)


def num_needed(quorum: int, num_able: int) -> int:
    """Return the quorum K, capped by the number of learners that can contribute, and at least 1."""
    return max(1, min(quorum, num_able))


def has_quorum(contributors: Collection[str], able: frozenset[str], quorum: int) -> bool:
    """Return whether enough distinct learners have a mergeable contribution.

    Contributions of dead learners count because they are durable and equally valid. With no live learners, one
    contribution suffices, so that the remaining work is still merged.
    """
    return len(set(contributors)) >= num_needed(quorum, len(able))


def awaits_members(contributors: Collection[str], learners: Sequence[LearnerInfo]) -> bool:
    """Return whether only stragglers have contributed, and their work can join the next round of the others.

    A round of their own would take the outer's time and everyone's bandwidth. One that is leaving gets it anyway.
    """
    training = [info for info in learners if info.is_live and info.steps and not info.is_draining]
    stragglers = {info.learner for info in training if info.is_straggler}
    return len(stragglers) < len(training) and stragglers.issuperset(contributors)


def has_everyone(contributors: Collection[str], live: frozenset[str]) -> bool:
    """Return whether every live learner has contributed."""
    return live <= set(contributors)
