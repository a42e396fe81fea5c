"""A job's files in shared memory: own slots, peer replicas and parity, and their verification."""
