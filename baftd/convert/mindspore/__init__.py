"""Export and import MindSpore checkpoint files. MindSpore does not have to be installed."""
