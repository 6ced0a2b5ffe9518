"""Whether a restart can help, by exit code. The launcher, the containers and the SLURM script all follow this table."""

from collections.abc import Mapping
from typing import Final, Literal

from isles.proto import errors

Restart = Literal["never", "later", "at once"]
"""`never`: the user must change something first. `later`: the cause passes by itself. `at once`: it was asked for."""

RESTARTS: Final[Mapping[int, Restart]] = {
    errors.UsageError.exit_code: "never",
    errors.RefusedError.exit_code: "never",
    errors.FencedError.exit_code: "never",
    errors.StoreError.exit_code: "never",
    errors.OutOfMemoryError.exit_code: "never",
    errors.StoreFullError.exit_code: "later",
    errors.QuarantinedError.exit_code: "later",
    errors.BrokerLostError.exit_code: "later",
    errors.GpuUnavailableError.exit_code: "later",
    errors.RestartError.exit_code: "at once",
}
"""Any other code is a crash, which is restarted until it keeps recurring."""

HOPELESS_CODES: Final = frozenset(code for code, restart in RESTARTS.items() if restart == "never")
WAIT_CODES: Final = frozenset(code for code, restart in RESTARTS.items() if restart == "later")
