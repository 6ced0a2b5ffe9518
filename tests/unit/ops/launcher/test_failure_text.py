"""The message about a child without which the run goes on."""

from pathlib import Path

import pytest

from isles.ops.launcher.failure_text import crash_texts
from isles.ops.processes.child import Child
from isles.proto.errors import OutOfMemoryError


@pytest.mark.parametrize("role", ["evaluator", "worker"])
def test_each_role_gets_its_own_memory_remedy(role):
    child = Child("one", role, failure="one ran out of memory", last_code=10)
    child.last_error = f"Killed by the kernel for lack of memory. {OutOfMemoryError.remedy}"
    text = " ".join(crash_texts(child, Path("logs/one.jsonl")))
    assert text.startswith("one ran out of memory: Killed by the kernel for lack of memory. ")
    assert ("--batch-size" in text, "evaluator.offload" in text) == (role == "worker", role == "evaluator")
    assert ("no best or intermediate model" in text) == (role == "evaluator")
