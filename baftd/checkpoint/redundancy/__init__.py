"""Redundancy planning: replica placement, parity groups, fault tolerance and memory cost."""
