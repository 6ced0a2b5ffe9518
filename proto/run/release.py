"""The rule that all processes of a run have the same release, by major and minor version. Pure."""

from typing import Final

from isles import __version__

RELEASE: Final = __version__
UNSTATED: Final = "0.12.0 or older"
"""Stands for the release of a process that states none."""


def is_own_release(release: str) -> bool:
    """Return whether a process of this release may share a run with this one."""
    return release.split(".")[:2] == RELEASE.split(".")[:2]


def client_mismatch(role: str, name: str, release: str) -> str:
    """Word a broker's refusal of a client."""
    who = f"{role} {name}" if name else f"this {role or 'process'}"
    failure = f"This broker runs isles {RELEASE}, but {who} runs {release}."
    if role == "worker":
        return f"{failure} Install {RELEASE} there and on its relay, then start it again. Keep its checkpoint folder."
    return f"{failure} Install {RELEASE} there, then start it again."


def broker_mismatch(release: str) -> str:
    """Word a client's refusal of a broker."""
    return (
        f"The broker or its relay runs isles {release}, but this process runs {RELEASE}. Upgrade the older one, as "
        "docs/upgrading.md describes, then start this process again. Keep any checkpoint folder."
    )
