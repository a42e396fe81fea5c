"""The matrix of host faults: its table, simulated hosts, the faults themselves and the checks of each cell."""
