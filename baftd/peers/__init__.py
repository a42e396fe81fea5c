"""The bulk channel, which transfers verified shards between the slots of two daemons.

The receiver requests ranges over a few TCP connections, and the sender serves them with `sendfile`. Tickets and digests
travel over the control channel. This package works with descriptors, offsets and lengths, and knows nothing of slots.
"""
