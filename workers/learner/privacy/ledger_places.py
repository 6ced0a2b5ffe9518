"""Choose the files of a site's privacy ledger, and tell the user where the count stands.

No single place lasts everywhere. A checkpoint folder is emptied or replaced for a new run, and a container loses its
home folder. So the default ledger has copies in both.
"""

import glob
import re
import socket
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from isles.proto.errors import ConfigError
from isles.proto.observability.logs import Logger
from isles.proto.run.sites import site_name
from isles.proto.runtime.state_folder import state_folder
from isles.workers.learner.identity import LEDGER_NAME, IdentityLock, host_name
from isles.workers.learner.privacy.ledger import Ledger, count_steps, steps_in
from isles.workers.learner.privacy.ledger_notes import NOTE_MARK, path_digest, read_notes, write_notes

UNNAMED: Final = "unnamed"
INVITE_SUFFIX: Final = "-" + 6 * "[0-9a-f]"
"""A regular expression and a glob for the random end of an invite's name. A site gets another with each invite."""


@dataclass(frozen=True)
class LedgerPlaces:
    """Where a site's default ledger is."""

    in_checkpoints: tuple[Path, ...]
    in_home: tuple[Path, ...]
    others: tuple[Path, ...]
    """The site's default ledgers for other scripts, sizes and hosts. Their data may overlap with today's."""

    @property
    def defaults(self) -> tuple[Path, ...]:
        return (*self.in_checkpoints, *self.in_home)

    def open(self, given: Path | None) -> Ledger:
        """Open the `given` ledger, or else the default. Each continues the count of the other. Raises ConfigError."""
        defaults = self.defaults
        noted = dict.fromkeys(read_notes(defaults).values())
        if given is not None:
            ledger = Ledger(given, adopted=defaults)
            write_notes([default for default in defaults if default.resolve() != ledger.path], ledger.path)
            return ledger
        if not self.in_checkpoints:  # the home folder alone may be a container's
            raise ConfigError(
                "A privacy budget needs a file that outlives this process. Pass checkpoint_dir to the Learner, or "
                "ledger to the PrivacyBudget."
            )
        if not steps_in(self.in_checkpoints):  # a run that has begun may always go on
            self._check_others([*defaults, *noted])
        return Ledger(defaults[0], copies=defaults[1:], adopted=list(noted))

    def _check_others(self, counted: list[Path]) -> None:
        """Raise ConfigError if another ledger of this site has steps that the files in `counted` lack."""
        num_steps, others = steps_in(counted), (*self.others, *read_notes(self.others).values())
        extra = {other: steps_in([*counted, other]) - num_steps for other in others}
        if any(extra.values()):
            path = max(extra, key=extra.__getitem__)
            raise ConfigError(
                f"This site has taken {extra[path]:,} noisy steps that a new privacy ledger would not count. They are "
                f"in {path}. If any of today's rows were in that data, pass that file as PrivacyBudget(ledger=...). "
                "For other people's data, pass a new file."
            )

    def announce(self, ledger: Ledger, learner: str, log: Logger) -> None:
        """Log the count that `ledger` starts with, the ledgers that it leaves out, and the copies that it lacks."""
        path, num_steps = str(ledger.path), count_steps(ledger.content.history)
        if num_steps:
            found = ", ".join(map(str, ledger.found))
            text = f"The privacy ledger {path} continues after {num_steps:,} noisy steps, read from {found}."
            log.info("privacy.resumed", learner=learner, path=path, steps=num_steps, text=text)
        else:
            text = (
                f"The privacy ledger {path} starts at zero. If this data has been trained on before, the reported "
                "epsilon will be too low: stop, and pass the earlier file as PrivacyBudget(ledger=...)."
            )
            log.warning("privacy.started", learner=learner, path=path, text=text)
        notes = read_notes(self.defaults)
        if uncounted := {note: one for note, one in notes.items() if one not in (*ledger.paths, *ledger.found)}:
            text = (
                f"This site has also used {', '.join(sorted(set(map(str, uncounted.values()))))}, which this start "
                f"has not read. If steps on the same data are missing from {path}, the reported epsilon will be too "
                "low: stop, and pass that file as PrivacyBudget(ledger=...). Otherwise, delete "
                f"{', '.join(map(str, uncounted))} to end this warning."
            )
            log.warning("privacy.uncounted", learner=learner, path=path, text=text)
        if ledger.unwritable or not self.in_home:
            text = (
                f"The privacy ledger {path} can keep no copy in {state_folder()}, so the count is lost with the "
                "checkpoint folder. Keep the file, or set XDG_STATE_HOME to a lasting, writable folder."
            )
            log.warning("privacy.uncopied", learner=learner, path=path, text=text)


def ledger_places(
    identity: IdentityLock, key_name: str, region: str, num_examples: int, *, is_named: bool
) -> LedgerPlaces:
    """Return the places for a learner. `is_named` says whether the user chose its ID.

    The home folder has a copy for each path in the checkpoint folder, and one for the site, script and number of
    examples, which a run with another folder finds.
    """
    is_named_after_host = not (is_named or identity.rejoin)
    # The next container or job has another host name, and so another ID and subfolder.
    learner = identity.name
    if is_named_after_host:
        learner = UNNAMED + (learner.removeprefix(host_name(socket.gethostname())) if identity.folder else "")
    site, home = site_name(learner, key_name, region), state_folder() / "privacy"
    script = host_name(Path(getattr(sys.modules.get("__main__"), "__file__", None) or "python").stem)
    data = f"{script}-{num_examples}"
    in_checkpoints, in_home = [], [home / "sites" / site / f"{data}.json"]
    pattern = re.sub(f"{INVITE_SUFFIX}$", INVITE_SUFFIX, site)
    others = list(map(Path, glob.glob(f"{glob.escape(str(home))}/sites/{pattern}/*.json")))
    if (folder := identity.folder) is not None:
        in_checkpoints.append(folder / LEDGER_NAME)
        if is_named_after_host:
            # Without a key or region, only their data tells apart the sites that share a folder.
            name = f"{site}-{data}" if site == learner else site
            in_checkpoints.append(folder.parent / f"privacy-{name}.json")
            # Only the name of such a copy tells whose a ledger is. Early releases kept none.
            has_copies = any(folder.parent.glob("privacy-*.json"))
            others += folder.parent.glob(f"privacy-{UNNAMED}*.json" if has_copies else f"*/{LEDGER_NAME}")
        in_home[:0] = [home / "folders" / f"{path_digest(path)}.json" for path in in_checkpoints]
    others = sorted({other.with_stem(other.stem.partition(NOTE_MARK)[0]) for other in others})
    return LedgerPlaces(tuple(in_checkpoints), tuple(in_home) if home.is_absolute() else (), tuple(others))
