"""Coordinators that decide when a step commits: in-process for one node, Redis for a cluster.

This package also stores the rosters of `baftd run` in Redis. Their rules are in `baftd.supervision.roster`.
"""
