"""What a contribution must pass before its payload is fetched, and which codecs it may be in. Pure.

A reason names learner, fragment and, if one is to blame, tensor: it is what the learner and the log are told.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from isles.outer.screening.outliers import reason_of
from isles.proto.manifest import TensorSlice, codecs_of
from isles.proto.messages import Contribution
from isles.proto.run_record import SyncSettings

NOT_FINITE: Final = "not finite"
"""In a reason these words say that NaN or infinity was found: the learner's optimizer is then suspect, too."""


def screen_books(
    contribution: Contribution,
    *,
    head_version: int,
    slices: Sequence[TensorSlice],
    sync: SyncSettings,
    past: Sequence[SyncSettings] = (),
) -> str:
    """Why a contribution cannot be merged by what is said of it, before its payload is fetched; "" if it may.

    It may have been made under any of the `past` settings of the run: those of its learner's checkpoint were.
    """
    fault = codec_fault("it", contribution.codec, slices, sync, past)
    if contribution.base_version > head_version:
        fault = f"its base version {contribution.base_version} is newer than the head {head_version}"
    return reason_of(contribution.id, fault) if fault else ""


def codec_fault(
    what: str, codec: str, slices: Sequence[TensorSlice], sync: SyncSettings, past: Sequence[SyncSettings]
) -> str:
    """Half a sentence about `what` if it is in no codec that contributions to this fragment may be in; else ""."""
    codecs = list(dict.fromkeys(codecs_of(slices[0], one).up for one in (sync, *reversed(past))))
    before = f", and before {' or '.join(codecs[1:])}" if codecs[1:] else ""
    return "" if codec in codecs else f"{what} is in codec {codec}, the run's is {codecs[0]}{before}"
