"""Let the optimizer settings that a script has changed since its last start win over those of the checkpoint.

A parameter group also holds values that training changes, such as a decayed rate or a step count, and these must be
restored. To tell them apart, a checkpoint keeps what the script declared at its start.
"""

import copy
from collections.abc import Mapping, Sequence
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from isles.workers.learner.optimizers.state import load_state, match_fused_strides, write_into

DECLARED: Final = "__isles_declared__"
"""The key of `DeclaredSettings.groups` in a saved state. Checkpoints before 0.11.0 lack it."""
OPTIONAL_STATE: Final = {"amsgrad": "max_exp_avg_sq", "centered": "grad_avg", "momentum": "momentum_buffer"}
"""Option -> the state that torch's optimizers create for it, but only at their first step."""

Settings = dict[str, Any]


class DeclaredSettings:
    """An optimizer's settings as the script passed them. Create it before the learner restores or trains anything."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        has_state = bool(getattr(optimizer, "state", None))
        self.groups: list[dict[str, Any]] = [
            {"settings": _settings(group), "has_state": has_state} for group in optimizer.param_groups
        ]

    def restore(self, saved: Mapping[str, Any]) -> list[str]:
        """Load a saved state, except for the changed settings. Return a sentence for each difference."""
        groups = list(zip(self._optimizer.param_groups, self.groups, strict=True))
        originals = [{key: copy.deepcopy(group[key]) for key in now["settings"]} for group, now in groups]
        load_state(self._optimizer, {key: value for key, value in saved.items() if key != DECLARED})
        earlier, texts, written = dict(enumerate(saved.get(DECLARED, ()))), [], set[int]()
        for number, (group, now) in enumerate(groups):
            own, restored = now["settings"], _settings(group)
            if (before := earlier.get(number)) is None:
                texts += _note_undecided(now, restored, _at_peak(restored))
                continue
            keys = _changed(own, before["settings"], restored, has_state=now["has_state"] or before["has_state"])
            for key in keys:
                group[key] = write_into(group.get(key), originals[number][key], written)
            if "lr" in keys and "initial_lr" in restored.keys() - own.keys():  # a later scheduler would start from it
                group["initial_lr"] = copy.deepcopy(group["lr"])
            self._complete_state(group, [key for key in keys if own[key] and not restored.get(key)])
            if differences := _differences(keys, own, restored):
                texts.append(f"The script's new optimizer settings apply: {differences}. The moments are kept.")
            texts += _note_undecided(now, _settings(group), before.get("undecided", {}))
        match_fused_strides(self._optimizer)
        return texts

    def _complete_state(self, group: dict[str, Any], enabled: Sequence[str]) -> None:
        """Adapt the restored state to the options that were just turned on."""
        for parameter in group["params"] if enabled else ():
            if state := getattr(self._optimizer, "state", {}).get(parameter):
                for option in OPTIONAL_STATE.keys() & enabled:
                    state.setdefault(OPTIONAL_STATE[option], torch.zeros_like(parameter))
                if {"fused", "capturable"}.intersection(enabled) and isinstance(state.get("step"), Tensor):
                    state["step"] = state["step"].to(parameter.device)


def _changed(own: Settings, before: Settings, restored: Settings, *, has_state: bool) -> list[str]:
    """Return the keys for which the script's value applies.

    With `has_state`, the script may have loaded its own checkpoint at one of the two starts. A value that training
    changes then differs without any edit, so it is restored. A rate that no scheduler sets is still the script's.
    """
    keys = {key for key in own if key not in before or own[key] != before[key]}
    if has_state:
        constant = {key for key in keys if restored.get(key) == before.get(key)}
        keys &= constant if "initial_lr" in own else constant | {"lr"}
    if "initial_lr" in keys:
        keys.add("lr")  # a warm-up declares 0 for every peak
    return [key for key in own if key in keys]


def _note_undecided(declared: dict[str, Any], restored: Settings, unexplained: Settings) -> list[str]:
    """Warn of differences that either an edit or training has made, at every start until their values change."""
    own, restored = _at_peak(declared["settings"]), _at_peak(restored)
    keys = [key for key in own if key in unexplained and own[key] != restored.get(key) == unexplained[key]]
    declared["undecided"] = {key: unexplained[key] for key in keys}
    if not (differences := _differences(keys, own, restored)):
        return []
    text = (
        f"The script has {differences}. This checkpoint does not record what the script had before, so its values "
        "were restored. If you changed them, restart with slightly different values, which will then apply."
    )
    return [text]


def _at_peak(settings: Settings) -> Settings:
    """Replace a scheduled rate by its peak, since two points of one schedule differ."""
    peak = dict(settings)
    peak["lr"] = peak.pop("initial_lr", peak.get("lr"))
    return peak


def _differences(keys: Sequence[str], own: Settings, restored: Settings) -> str:
    differing = (key for key in keys if own[key] != restored.get(key))
    return ", ".join(f"{key} = {own[key]} (checkpoint: {restored.get(key)})" for key in differing)


def _settings(group: Mapping[str, Any]) -> Settings:
    """Return a group's scalars and sequences of scalars, as plain Python values."""
    found = {}
    for key, value in group.items():
        is_sequence = isinstance(value, list | tuple)
        items = value if is_sequence else [value]
        if key not in ("params", "param_names") and all(map(_is_scalar, items)):
            plain = [item.item() if isinstance(item, Tensor | np.generic) else item for item in items]
            found[key] = plain if is_sequence else plain[0]
    return found


def _is_scalar(value: object) -> bool:
    return isinstance(value, int | float | str | np.generic | None) or (type(value) is Tensor and value.numel() == 1)
