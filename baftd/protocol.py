"""The number of the protocol that daemons, trainers, `baftd run` and commands speak.

Processes work together only if their numbers are equal, so no message needs a default or a flag for an older peer. Any
change to what running processes exchange takes the next number. Stored data has versions of its own, and stays
readable. `baftd.wire.stopping` has the little that all protocols have in common.
"""

PROTOCOL = 5
