"""Low-level file I/O: direct reads and writes, and atomic files and directories."""
