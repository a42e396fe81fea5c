"""Pipeline schedules, their bubbles, copy plans, and the cost model that sets the snapshot interval. No I/O."""
