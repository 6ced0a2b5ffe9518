"""The checks of `support.model_sweep`, over transformers' auto classes."""

import shutil
import warnings

import pytest

from isles.workers.trainer.models.hub_kernels import without_hub_kernels
from support.model_sweep import check_model, publish

ENCODERS = (
    "bert roberta xlm-roberta distilbert albert electra deberta deberta-v2 modernbert mpnet convbert roformer xlm "
    "megatron-bert"
)
SPEECH = "wav2vec2 hubert wavlm data2vec-audio wav2vec2-conformer unispeech sew"
KINDS = {
    "CausalLM": "llama gpt2 qwen2 qwen3 mistral gemma2 gemma3_text phi3 opt bloom gpt_neox mixtral qwen3_moe mamba",
    "Seq2SeqLM": "t5 bart mt5 umt5 longt5 mbart pegasus marian m2m_100 blenderbot plbart mvp t5gemma "
    "switch_transformers",
    "MaskedLM": f"{ENCODERS} bart",
    "SequenceClassification": f"{ENCODERS} bart t5 llama gpt2 qwen3 xlnet",
    "TokenClassification": f"{ENCODERS} t5 llama gpt2",
    "QuestionAnswering": f"{ENCODERS} t5 bart llama gpt2",
    "ImageClassification": "vit deit beit dinov2 swin swinv2 data2vec-vision ijepa mobilevit segformer",
    "AudioClassification": f"{SPEECH} whisper",
    "CTC": SPEECH,
    "SpeechSeq2Seq": "whisper speech_to_text moonshine",
}
"""An auto class -> model types. The first of each is the sample that always runs."""
TIED_TO_DECODER = "t5gemma"
"""Also in the sample, because peft mistakes it for an untied model."""
HAS_VOCABULARY = ("CausalLM", "Seq2SeqLM", "MaskedLM", "SpeechSeq2Seq")
ROWS = [
    pytest.param(
        head, kind, is_tied, marks=[] if (number == 0 or kind == TIED_TO_DECODER) and is_tied else [pytest.mark.soak]
    )
    for head, kinds in KINDS.items()
    for number, kind in enumerate(kinds.split())
    for is_tied in ((True, False) if head in HAS_VOCABULARY else (True,))
]


@pytest.mark.long
@pytest.mark.parametrize(("head", "kind", "is_tied"), ROWS)
def test_a_run_starts_as_published_and_its_folders_load_as_trained(head, kind, is_tied, tmp_path):
    warnings.filterwarnings("ignore", module="transformers|torch")  # deprecations in their own code
    with without_hub_kernels():
        published = publish(tmp_path / "base", head, kind, is_tied)
        check_model(published, tmp_path / "results")
    shutil.rmtree(tmp_path / "results")
