"""Write a tokenizer and a small data set for torchtitan's debug models, whose own files are not in its package.

python examples/torchtitan_inputs.py runs/inputs
"""

import json
import sys
import sysconfig
from pathlib import Path

from tokenizers import ByteLevelBPETokenizer

VOCABULARY_SIZE = 2048  # that of llama3_debugmodel
SPECIAL_TOKENS = {"bos_token": "<s>", "eos_token": "</s>"}


def main(folder: Path) -> None:
    """Use the functions and classes of Python's standard library as documents."""
    modules = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    texts = [text for module in modules for text in module.read_text(encoding="utf-8").split("\n\n\n")]
    for name in ("data", "tokenizer"):
        (folder / name).mkdir(parents=True, exist_ok=True)
    (folder / "data/train.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))

    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(
        texts, VOCABULARY_SIZE, show_progress=False, special_tokens=[*SPECIAL_TOKENS.values()]
    )
    tokenizer.save(str(folder / "tokenizer/tokenizer.json"))
    (folder / "tokenizer/tokenizer_config.json").write_text(json.dumps(SPECIAL_TOKENS))
    print(f"Wrote {len(texts):,} documents to {folder / 'data'}, and a tokenizer to {folder / 'tokenizer'}.")


if __name__ == "__main__":
    main(Path(sys.argv[1] if len(sys.argv) > 1 else "runs/inputs"))
