"""The built-in GPT, pretrained model loading and LoRA."""
