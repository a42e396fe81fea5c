"""Peer replicas and parity: sending, receiving, encoding and decoding shards between nodes."""
