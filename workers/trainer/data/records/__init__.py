"""Convert records of any layout to the standard forms: text, prompt and completion, chat and tokens."""
