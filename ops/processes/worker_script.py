"""A training script as a child, whose progress bars do not fill its output file."""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO

from isles.ops.processes.child_process import GroupGuard, ScriptProcess
from isles.ops.processes.pipes import PipeReader


class WorkerScriptProcess(ScriptProcess):
    """Prints into a pipe, which `poll` copies to the output file. Call that often, since a full pipe blocks."""

    _has_last_words = True

    def __init__(self, arguments: Sequence[str], *, output: Path, environment: Mapping[str, str]) -> None:
        self._reading, self._writing = os.pipe()
        self._pipe: PipeReader | None = PipeReader(self._reading)
        try:
            super().__init__(arguments, output=output, environment=environment)
        except BaseException:
            os.close(self._reading)
            raise
        finally:
            os.close(self._writing)

    def _stream(self, _file: IO[bytes]) -> int:
        return self._writing

    def _new_guard(self) -> GroupGuard:
        return GroupGuard(self.pid, held=self._reading)

    def poll(self) -> int | None:
        self._copy_output(is_last=self._process.poll() is not None)
        return super().poll()

    def close(self) -> None:
        super().close()
        self._copy_output(is_last=True)
        if self._pipe is not None:
            self._pipe = None
            os.close(self._reading)

    def _copy_output(self, *, is_last: bool) -> None:
        if self._pipe is not None and (lines := self._pipe.read(is_last=is_last)):
            with suppress(OSError), self._output.open("ab") as file:  # a full disk must not end the run
                file.writelines(line + b"\n" for line in lines)
