"""The per-node service, which connects the state machines to sockets, shared memory and storage."""
