"""Keep a script's average of the weights as one machine would have it."""
