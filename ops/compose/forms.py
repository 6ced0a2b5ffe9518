"""The forms of advised commands and variables in each service, which the host's user can follow."""

from collections.abc import Mapping
from typing import Final

from isles.ops.compose.share import Share
from isles.proto.config.loader import variable_name
from isles.proto.runtime.advice import Forms

AT_HOME: Final[Mapping[str, str]] = {
    **{name: f"exec broker isles {name}" for name in ("change", "finish", "status", "unquarantine")},
    **{f"keys {name}": f"exec broker isles keys {name} --keys /keys" for name in ("new", "revoke", "rotate")},
    **{name: f"exec outer isles {name} --broker broker:7700" for name in ("check", "doctor", "history")},
    **dict.fromkeys(("rollback", "rollback RUN"), "stop && {compose} run --rm rollback"),
    "doctor --broker": "exec outer isles doctor --broker",
    "doctor --broker tcp://127.0.0.1:7700": "exec outer isles doctor --broker broker:7700",
    "export": "exec follower isles export --broker broker:7700 --output /results/now",
    "export --merge": "exec follower isles export --broker broker:7700 --output /results/merged --merge",
    "export --best": "exec -T follower tar -C /data -cf - models/best | tar -xf -",
    "export CHECKPOINT_FOLDER --output PATH": (
        'run --rm --no-deps --volume "$PWD/rescued:/results" worker-us export /data --output /results/model'
    ),
    "init": "run --rm --no-deps evaluator init --broker broker:7700 --from PATH",
    **{name: f"restart {name}" for name in ("broker", "outer")},  # `start` would first run `keys` and `prepare`
    "stop": "stop",
    "store": "run --rm --no-deps broker store",
}
"""The first words of an isles command -> the arguments of `docker compose` that do the same during the run."""
WITHOUT_BROKER: Final[Mapping[str, str]] = {
    "change": "run --rm --no-deps broker change --store /data",
    "export": "run --rm --no-deps prepare export /data --output /results/now",
}
"""The same for `prepare`, whose errors keep the broker from starting."""
IN_REGION: Final[Mapping[str, str]] = {
    "doctor": "run --rm --no-deps --entrypoint isles worker doctor --invite /keys/worker.key",
    "doctor --broker": "run --rm --no-deps --entrypoint isles worker doctor --key /keys/worker.key --broker",
    "export CHECKPOINT_FOLDER --output PATH": (
        'run --rm --no-deps --volume "$PWD/rescued:/results" worker export /data --output /results/model'
    ),
}
"""The same on a region's own machine. Other commands are for home, which may not use Compose."""
ANYWHERE: Final[Mapping[str, str]] = {
    "data": "run --rm --no-deps {service} data PATH",
    "doctor --device": "run --rm --no-deps {service} doctor --device",
}
"""Commands that need the inputs or the devices of the service that advises them."""


def forms_of(service: str, share: Share, sources: Mapping[str, str], compose: str) -> Forms:
    """Return the forms of a service.

    Args:
        service: Its name.
        share: Its part of FLAGS, which its processes get as variables.
        sources: The `Forms.sources` of the variables that the compose files fill from `.env`.
        compose: The start of a command for the host's shell.
    """
    table = {**AT_HOME, **(WITHOUT_BROKER if service == "prepare" else {})} if share.is_home else IN_REGION
    commands = {
        start: f"{compose} {words.format(compose=compose, service=service)}"
        for start, words in {**table, **ANYWHERE}.items()
    }
    return Forms(commands, {**sources, **{variable_name(one.key): one.source for one in share.settings}})
