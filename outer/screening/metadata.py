"""Metadata and codec checks that run before a contribution's payload is fetched. No I/O.

Rejection reasons go to the learner and the log. They name the learner, the fragment and any offending tensor.
"""

from collections.abc import Sequence
from typing import Final

from isles.outer.screening.outliers import reason_of
from isles.proto.messages import Contribution
from isles.proto.rules.automatic import CODECS
from isles.proto.run.decay import unpack_decay
from isles.proto.run.manifest import TensorSlice, codecs_of
from isles.proto.run.record import SyncSettings

NOT_FINITE: Final = "not finite"
"""Marks a rejection reason as caused by NaN or infinity, in which case the learner's optimizer is also suspect."""


def screen_metadata(
    contribution: Contribution,
    *,
    head_version: int,
    slices: Sequence[TensorSlice],
    sync: SyncSettings,
    past: Sequence[SyncSettings] = (),
) -> str:
    """Return a rejection reason based on metadata alone, or an empty string if the contribution passes.

    The run's `past` settings are accepted because a contribution restored from a learner checkpoint may use them.
    """
    fault = codec_error("it", contribution.codec, slices, sync, past)
    try:
        unpack_decay(contribution.decay, len(slices))
    except ValueError as error:
        fault = f"its report of the weight decay is invalid: {error}"
    if contribution.base_version > head_version:
        fault = f"its base version {contribution.base_version} is newer than the head {head_version}"
    return reason_of(contribution.id, fault) if fault else ""


def codec_error(
    what: str, codec: str, slices: Sequence[TensorSlice], sync: SyncSettings, past: Sequence[SyncSettings]
) -> str:
    """Return an error message about `what` if the fragment does not accept `codec`, otherwise an empty string.

    Settings with the first automatic codec admit the others, also after `isles change` has ended the automatic choice.
    """
    codecs = list(dict.fromkeys(codecs_of(slices[0], one).up for one in (sync, *reversed(past))))
    before = f" (previously {' or '.join(codecs[1:])})" if codecs[1:] else ""
    setting = "" if slices[0].is_buffers else "; see sync.codec_up"
    is_accepted = codec in codecs or (CODECS[0] in codecs and codec in CODECS)
    return "" if is_accepted else f"{what} uses codec {codec}, but the run uses {codecs[0]}{before}{setting}"
