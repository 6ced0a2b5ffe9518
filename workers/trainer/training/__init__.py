"""The processes of the trainer: worker and evaluator, their inner step, memory plan and saved models."""
