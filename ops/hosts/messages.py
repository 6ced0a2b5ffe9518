"""Messages between the launcher and a host. Both run the same version of isles. The launcher validates every reply."""

from typing import Annotated, Final, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from isles.ops.hosts.errors import one_line

RANKS_MAX: Final = 256
JOURNAL_NUMBER: Final = RANKS_MAX + 1
"""The file number of a script's journal of files."""
LOG_BYTES_MAX: Final = 1 << 18
"""Log text per report. With four reports a second, this also limits how fast a host can write to the run folder."""

Label = Annotated[str, Field(max_length=200), AfterValidator(one_line)]
RemotePath = Annotated[str, Field(max_length=4096)]
"""A path on the host. The launcher only ever sends it back."""
FileNumber = Annotated[int, Field(ge=0, le=JOURNAL_NUMBER)]
Offset = Annotated[int, Field(ge=0, lt=2**63)]


class _Message(BaseModel):
    model_config = ConfigDict(frozen=True, hide_input_in_errors=True)


class Facts(_Message):
    """A host's description of itself."""

    python: Label
    system: Label
    machine: Label
    gpus: list[Label] = Field(max_length=RANKS_MAX)
    unset: list[Label] = Field(default=[], max_length=16)
    """Variables that the user's interactive shell has, and a worker would lack."""


class Opened(_Message):
    root: RemotePath
    """The private folder of isles."""


class Missing(_Message):
    files: list[tuple[Offset, Offset]]
    """Index of each file to send, and the number of its bytes that the host has."""
    free_bytes: Offset = 2**63 - 1


class SetupDone(_Message):
    is_done: bool = True


class Environment(_Message):
    num_gpus: Annotated[int, Field(ge=0, le=RANKS_MAX)]
    """GPUs that the installed torch can use."""


class Job(_Message):
    """How to start a worker. The agent adds the paths of its files and the broker's address."""

    name: str
    command: list[str]
    """A script's command line, or the arguments of `isles`."""
    is_script: bool
    config: str
    """Text of the settings file of a built-in worker."""
    key: str = Field(repr=False)
    """Text of the worker's key file."""
    variables: dict[str, str] = Field(repr=False)
    directory: RemotePath
    num_ranks: int
    orphan_seconds: float
    """Time without a launcher after which the agent stops the worker; 0 for no limit."""
    may_be_private: bool = False
    """Whether the logs count as private until the worker declares that its data is shared."""
    has_own_data: bool = False
    """Whether the worker reads data that the launcher has not copied. Its logs are then private in any case."""
    is_temporary: bool = False
    """Whether the agent deletes the worker's folder when it exits."""
    allowed_writes: list[str] | None = None
    """If set, the worker runs in a sandbox, and may also write to these paths."""


class Cursor(_Message):
    """How much of a host's logs has arrived."""

    spool: Label = ""
    """Random ID of the host's log files, which changes if they are deleted."""
    offsets: dict[FileNumber, Offset] = {}
    """Bytes by file number: 0 is the structured log, 1 + N the output of rank N, and the last a script's journal."""
    parts: dict[FileNumber, Offset] = {}
    """The part of each rotating file to which its offset refers; 1 if missing."""


Wish = Literal["run", "terminate", "kill", "quit"]


class Request(_Message):
    """The state that the launcher wants. Repeating a request, as after a lost connection, has no further effect."""

    start: str
    """ID of the wanted start of the worker; empty for none. A worker that is already running takes on this ID."""
    wish: Wish
    job: Job | None = None
    """Sent once per connection."""
    cursor: Cursor


class AgentReport(_Message):
    """The agent's answer to one request."""

    start: Label
    is_running: bool
    """Also true after the worker's exit, until all of its logs have been reported."""
    code: Annotated[int, Field(ge=-255, le=255)] | None = None
    busy: bool | None = None
    """None unless the worker is loading or saving; then whether its memory reached a new peak."""
    is_active: bool = False
    """It has just computed, read or written, however little."""
    cursor: Cursor
    """The position after `logs`."""
    logs: dict[FileNumber, str] = {}
