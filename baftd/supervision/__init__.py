"""What `baftd run` decides, apart from its process (`baftd.run`).

Trainers report through `rank_file`. `diagnosis` turns the evidence of all nodes into an incident, `actions` chooses the
response, and `roster` assigns the node ranks. Only `rank_file` and `last_steps` perform I/O.
"""
