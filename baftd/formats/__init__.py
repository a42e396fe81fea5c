"""Readers and writers for framework file formats and layout files. They need no framework and perform no I/O."""
