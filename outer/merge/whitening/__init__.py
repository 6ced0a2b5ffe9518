"""The outer Nesterov optimizer and its learning rate schedule."""
