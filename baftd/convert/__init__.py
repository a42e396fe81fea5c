"""Conversion between baftd checkpoints and other formats, for export and import."""
