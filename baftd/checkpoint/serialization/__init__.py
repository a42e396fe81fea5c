"""Byte formats of shards, auxiliary state and journal records."""
