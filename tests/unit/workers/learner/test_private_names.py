"""A private name that a library drops gives a clear error, and never breaks the import of `Learner`."""

import subprocess
import sys

import pytest
import torch

from isles.proto.errors import UsageError
from isles.workers.learner import private_names
from isles.workers.learner.optimizers.adapter import has_hooks
from isles.workers.trainer.models.bitsandbytes_import import import_bitsandbytes
from isles.workers.trainer.models.rounding import convert_weights

WITHOUT_ANY = """
from isles.workers.learner import private_names
for table in (private_names.GLOBALS, private_names.MEMBERS):
    table |= {name: f"{place}_renamed" for name, place in table.items()}
from isles import Learner
"""


@pytest.mark.long
@pytest.mark.parametrize("name", sorted(private_names.GLOBALS))
def test_the_libraries_have_each_name(name):
    import_bitsandbytes()
    assert getattr(private_names, name) is not None


def test_a_missing_global_is_reported_with_the_library_and_its_version(monkeypatch):
    monkeypatch.delattr(torch.nn.modules.batchnorm, "_BatchNorm")
    with pytest.raises(UsageError) as raised:
        from isles.workers.learner.private_names import BatchNorm  # noqa: F401
    assert f"torch {torch.__version__} has no torch.nn.modules.batchnorm._BatchNorm" in str(raised.value)


def test_a_missing_member_is_reported_with_the_library_and_its_version():
    with pytest.raises(UsageError) as raised:
        private_names.local_tensor_of(torch.ones(1))
    assert f"torch {torch.__version__} has no Tensor._local_tensor" in str(raised.value)


def test_a_model_that_does_not_name_its_fp32_modules_is_not_rounded():
    model = torch.nn.Linear(2, 2)
    with pytest.raises(UsageError, match=r"has no Linear\._keep_in_fp32_modules_strict"):
        convert_weights(model, torch.bfloat16)
    assert model.weight.dtype == torch.float32


def test_an_optimizer_of_torch_never_counts_as_one_without_hooks():
    optimizer = torch.optim.SGD(torch.nn.Linear(2, 2).parameters())
    del optimizer._optimizer_step_post_hooks
    with pytest.raises(UsageError, match=r"has no SGD\._optimizer_step_post_hooks"):
        has_hooks(optimizer)


def test_a_missing_module_is_reported(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch.utils.data._utils.worker", None)
    with pytest.raises(UsageError, match=r"has no torch\.utils\.data\._utils\.worker"):
        _ = private_names.loader_worker_loop


@pytest.mark.long
def test_the_learner_is_imported_without_any_of_them():
    subprocess.run([sys.executable, "-P", "-c", WITHOUT_ANY], check=True)
