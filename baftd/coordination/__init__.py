"""Coordinators that decide when a step commits: in-process for one node, Redis for a cluster."""
