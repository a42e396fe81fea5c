"""Pipeline schedules, their bubbles, and the cost model that sets the snapshot interval. No I/O."""
