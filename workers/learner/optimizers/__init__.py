"""The inner optimizers: their state, settings, copies of the parameters, step scaling and weight decay."""
