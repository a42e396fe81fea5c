"""Export to and import from MindSpore's checkpoint files, without MindSpore."""
