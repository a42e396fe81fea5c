"""The trainer's connection to its daemon: I/O thread, handshake and session state."""
