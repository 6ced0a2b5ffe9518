"""Give torch's generators entropy from the system.

`manual_seed` is not enough on the CPU: the Mersenne Twister takes only the lowest 32 bits of a seed, few enough to try
them all. Its whole state is therefore replaced. The Philox generators of accelerators take 64 bits.
"""

import secrets
from typing import Final

import torch

from isles.proto.errors import UsageError

STATE_WORDS: Final = slice(3, 3 + 624)
"""Where the serialised CPU generator keeps its 32-bit words, each in 64 bits."""
PROBE_SEED: Final = 0x1571E5
"""After seeding, the first word of the state equals the seed. That confirms the layout."""


def refresh(generator: torch.Generator) -> None:
    """Make a generator's next numbers independent of all earlier ones, and of every seed."""
    if generator.device.type != "cpu":
        generator.manual_seed(secrets.randbits(64))
        return
    state = torch.Generator().manual_seed(PROBE_SEED).get_state()  # a prefetching thread may be using `generator`
    words = state.view(torch.int64)[STATE_WORDS]
    if int(words[0]) != PROBE_SEED:
        raise UsageError(
            f"torch {torch.__version__} has an unknown generator state, so isles cannot make the noise secret. Install "
            "the version in constraints.txt of the isles checkout, or update isles."
        )
    words.copy_(torch.frombuffer(bytearray(secrets.token_bytes(4 * len(words))), dtype=torch.uint32))
    generator.set_state(state)


def refresh_defaults() -> None:
    """Refresh the default generators of all devices, from which dropout draws."""
    torch.manual_seed(secrets.randbits(64))
    refresh(torch.default_generator)
