"""Small GRPO and DPO scripts that record what they train on. A prompt is a number, and a word of its own."""

import torch
import transformers
import trl
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers

from isles.integrations import IslesCallback

NUM_PROMPTS = 64
WORDS = [*map(str, range(NUM_PROMPTS)), "yes", "no", "<pad>", "<end>"]


def make_tokenizer():
    words = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<end>")


def make_model(folder):
    """Load the model from a folder, as TRL does for its reference model."""
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=len(WORDS), hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1
    )
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    if torch.distributed.is_initialized():  # only the first rank saves
        torch.distributed.barrier()
    return transformers.LlamaForCausalLM.from_pretrained(folder)


class TrlScript(transformers.TrainerCallback):
    """`cluster=None` trains without isles. `stop_at` stops as an early-stopping callback would."""

    def __init__(self, folder, cluster, name="us-0", *, size=24, stop_at=None, peft_config=None, **options):
        self.folder, self.size, self.stop_at, self.peft_config = folder / name, size, stop_at, peft_config
        self.model = make_model(self.folder / "base")
        self.rates, self.tokens, self.callbacks = [], [], [self]
        if cluster is not None:
            self.callbacks.insert(
                0, IslesCallback(learner=name, connect=cluster.transport.connect, sync=cluster.sync, **options)
            )

    @property
    def learner(self):
        return self.callbacks[0].learner

    def on_pre_optimizer_step(self, args, state, control, optimizer, **_):
        self.rates.append(optimizer.param_groups[0]["lr"])

    def on_step_end(self, args, state, control, **_):
        if len(self.callbacks) > 1:
            self.tokens.append(self.learner.tokens - sum(self.tokens))
        control.should_training_stop |= state.global_step == self.stop_at

    def _train(self, kind, config, rows, arguments, **others):
        defaults = {"num_train_epochs": 1, "per_device_train_batch_size": 8, "learning_rate": 0.01, "bf16": False}
        quiet = {"use_cpu": True, "disable_tqdm": True, "save_strategy": "no"}
        self.trainer = kind(
            self.model,
            args=config(str(self.folder), **defaults | quiet | arguments),
            train_dataset=Dataset.from_list(rows),
            processing_class=make_tokenizer(),
            callbacks=self.callbacks,
            peft_config=self.peft_config,
            **others,
        )
        self.trainer.train()
        return self


class GrpoScript(TrlScript):
    def train(self, **arguments):
        self.generated, self.completions = [], []

        def reward(prompts, completion_ids, **_):
            self.generated.append(list(map(int, prompts)))
            self.completions += completion_ids
            return [float(ids[0] % 2) for ids in completion_ids]

        rows = [{"prompt": str(number)} for number in range(self.size)]
        arguments = {"num_generations": 4, "max_completion_length": 3, **arguments}
        return self._train(trl.GRPOTrainer, trl.GRPOConfig, rows, arguments, reward_funcs=reward)

    @property
    def prompts(self):
        """One entry for each group of completions."""
        assert all(rows == [prompt for prompt in rows[::4] for _ in range(4)] for rows in self.generated)
        return [prompt for rows in self.generated for prompt in rows[::4]]


class DpoScript(TrlScript):
    def train(self, **arguments):
        self.prompts = []

        def record(embedding, inputs):
            if torch.is_grad_enabled():  # not the reference
                self.prompts += inputs[0][:, 0].chunk(2)[0].tolist()

        self.model.get_input_embeddings().register_forward_pre_hook(record)
        rows = [{"prompt": str(number), "chosen": " yes ", "rejected": " no no "} for number in range(self.size)]
        return self._train(trl.DPOTrainer, trl.DPOConfig, rows, {"per_device_train_batch_size": 2, **arguments})
