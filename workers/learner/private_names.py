"""Every private or undocumented name of another library that isles looks up.

Use a key of `GLOBALS` or `MEMBERS` as an attribute of this module. If a release has dropped the name, that raises a
UsageError that names the library and its version. Nothing is imported before it is asked for, so code that `Learner`
imports must look up a global only when it needs it.

The tables in which `nn.Module` keeps its parameters, buffers and hooks are not listed. All of torch's ecosystem reads
them.
"""

import sys
from collections.abc import Callable
from functools import partial, reduce
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from isles.proto.errors import UsageError

if TYPE_CHECKING:
    from torch.utils._python_dispatch import TorchDispatchMode as TorchDispatchMode  # noqa: PLC0414

GLOBALS: Final = {
    "BatchNorm": "torch.nn.modules.batchnorm:_BatchNorm",
    "DataDependentOutputException": "torch._subclasses.fake_tensor:DataDependentOutputException",
    "DynamicOutputShapeException": "torch._subclasses.fake_tensor:DynamicOutputShapeException",
    "FakeTensorMode": "torch._subclasses.fake_tensor:FakeTensorMode",
    "TorchDispatchMode": "torch.utils._python_dispatch:TorchDispatchMode",
    "TorchDynamoException": "torch._dynamo.exc:TorchDynamoException",
    "begin_loader_pass": "torch.utils.data.dataloader:_BaseDataLoaderIter.__init__",
    "default_store": "torch.distributed.distributed_c10d:_get_default_store",
    "disabled_torch_function": "torch._C:_disabled_torch_function_impl",
    "is_fake": "torch._subclasses.fake_tensor:is_fake",
    "loader_worker_loop": "torch.utils.data._utils.worker:_worker_loop",
    "make_subclass": "torch:Tensor._make_subclass",
    "next_loader_batch": "torch.utils.data.dataloader:_BaseDataLoaderIter.__next__",
    "open_torch_file": "torch.serialization:_open_zipfile_writer",
    "patch_dynamo_config": "torch._dynamo.config:patch",
    "repeat_loader_pass": "torch.utils.data.dataloader:_BaseDataLoaderIter._reset",
    "replay_graph": "torch.cuda:CUDAGraph.replay",
    "set_allocator_settings": "torch._C:_accelerator_setAllocatorSettings",
    "set_dynamo_lru_cache": "torch._C:_dynamo.eval_frame._set_lru_cache",
    "set_tensor_data": "torch._C:TensorBase.data.__set__",
    "split_permutation": "torch.utils.data.dataset:randperm",
    "to_copy_operator": "torch:ops.aten._to_copy.default",
    "tree_leaves": "torch.utils._pytree:tree_leaves",
    "tree_map_only": "torch.utils._pytree:tree_map_only",
    "ALL_ATTENTION_FUNCTIONS": "transformers.modeling_utils:ALL_ATTENTION_FUNCTIONS",
    "ALL_MASK_ATTENTION_FUNCTIONS": "transformers.masking_utils:ALL_MASK_ATTENTION_FUNCTIONS",
    "find_packed_sequence_indices": "transformers.masking_utils:find_packed_sequence_indices",
    "get_hub_kernel": "transformers.integrations.hub_kernels:get_kernel",
    "grouped_linear": "transformers.integrations.moe:_grouped_linear",
    "grouped_mm_experts_forward": "transformers.integrations.moe:grouped_mm_experts_forward",
    "has_flash_kernel": "transformers.utils.import_utils:is_flash_attn_kernel_fallback_available",
    "hub_kernel_mapping": "transformers.integrations.hub_kernels:get_kernel_mapping_transformers",
    "modules_to_not_convert": "transformers.quantizers.base:HfQuantizer.get_modules_to_not_convert",
    "render_jinja_template": "transformers.utils.chat_template_utils:render_jinja_template",
    "should_convert_module": "transformers.quantizers.quantizers_utils:should_convert_module",
    "write_safetensors": "safetensors.torch:serialize_file",
    "ParamWrapper": "peft.tuners.lora.layer:ParamWrapper",
    "TrainableTokensLayer": "peft.tuners.trainable_tokens:TrainableTokensLayer",
    "convert_adapter": "peft.utils.transformers_weight_conversion:convert_peft_adapter_state_dict_for_transformers",
    "get_delta_factors": "peft.tuners.lora.layer:ParamWrapper.get_delta_factors",
    "bitsandbytes_native": "bitsandbytes.cextension:lib",
    "duplicate_key": "sentence_transformers.base.sampler:_sample_value_str",
    "httpx": "huggingface_hub.utils:httpx",
}
"""Functions, classes and other objects, as `module:path`."""

MEMBERS: Final = {
    "apply_of": "torch:_apply",
    "base_of": "torch:_base",
    "dataset_of": "torch:_dataset",
    "gloo_devices_of": "torch:options._devices",
    "index_sampler_of": "torch:_index_sampler",
    "local_tensor_of": "torch:_local_tensor",
    "loss_scale_of": "torch:_scale",
    "milestones_of": "torch:_milestones",
    "root_mesh_of": "torch:_root_mesh",
    "schedulers_of": "torch:_schedulers",
    "schema_of": "torch:_schema",
    "step_hooks_of": "torch:_optimizer_step_post_hooks",
    "version_counter_of": "torch:_version",
    "encode_plus_of": "transformers:_encode_plus",
    "experts_implementation_of": "transformers:_experts_implementation",
    "fp32_modules_of": "transformers:_keep_in_fp32_modules",
    "strict_fp32_modules_of": "transformers:_keep_in_fp32_modules_strict",
    "unloaded_keys_of": "transformers:_keys_to_ignore_on_load_unexpected",
    "unsaved_keys_of": "transformers:_keys_to_ignore_on_save",
    "last_stage_of": "datasets:_ex_iterable",
    "node_split_of": "datasets:_distributed",
    "selected_rows_of": "datasets:_indices",
    "saved_position_of": "datasets:_starting_state_dict",
    "forward_counter_of": "opacus:_forward_counter",
    "hooked_module_of": "opacus:_module",
    "documents_of": "torchtitan:_data",
}
"""Attributes of objects, as `library:path`. Each key is a function that takes the object."""

SCHEDULER_MARK: Final = "_wrapped_by_lr_sched"
"""The attribute that torch's schedulers give their optimizer's `step`."""

FABRIC_EPOCH: Final = "_num_iter_calls"
"""The attribute in which a loader of Lightning Fabric counts its epochs."""

LIGHTNING_TRAINER: Final = (
    "_signal_connector._original_handlers",
    "_signal_connector.received_sigterm",
    "fit_loop._data_fetcher",
    "fit_loop.epoch_loop.val_loop",
)
LIGHTNING_CHECKPOINT: Final = (
    "_every_n_train_steps",
    "_last_global_step_saved",
    "_monitor_candidates",
    "_save_last_checkpoint",
    "_save_topk_checkpoint",
    "_train_time_interval",
)
"""The callback needs some of these only after the last step, so it checks them all before the first."""


def __getattr__(name: str) -> Any:
    if name in MEMBERS:
        return partial(member, *MEMBERS[name].split(":"))
    if name not in GLOBALS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module, path = GLOBALS[name].split(":")
    library = module.partition(".")[0]
    import_module(library)  # a library that is not installed has its own message
    try:
        return reduce(getattr, path.split("."), import_module(module))
    except (ImportError, AttributeError) as error:
        raise _unsupported(library, f"{module}.{path}") from error


def member(library: str, path: str, owner: object) -> Any:
    """Return the attribute at the dotted `path` of an object of `library`. Raises UsageError if it has none."""
    try:
        return reduce(getattr, path.split("."), owner)
    except AttributeError as error:
        raise _unsupported(library, f"{type(owner).__name__}.{path}") from error


def fsdp_groups_of(module: object) -> list[Any]:
    """Return the parameter groups of a module that FSDP2 shards."""
    return list(member("torch", "_fsdp_param_groups", member("torch", "_get_fsdp_state", module)()))


def replace(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    """Make the library call `function` instead of one of its functions or methods in `GLOBALS`. Return the latter."""
    former: Callable[..., Any] = __getattr__(name)
    module, path = GLOBALS[name].split(":")
    *owners, attribute = path.split(".")
    setattr(reduce(getattr, owners, import_module(module)), attribute, function)
    return former


def _unsupported(library: str, name: str) -> UsageError:
    version = getattr(sys.modules.get(library), "__version__", "of unknown version")
    return UsageError(
        f"{library} {version} has no {name}, which isles needs. Install the version in constraints.txt of the isles "
        "checkout, or update isles."
    )
