"""The environment variables through which `baftd run` describes the run to its command."""

RESTART_VARIABLE = "BAFT_RESTART_COUNT"
"""The number of earlier attempts in this run."""
STARTED_VARIABLE = "BAFT_RUN_STARTED"
"""The Unix time at which this node's `baftd run` started."""
RESUME_VARIABLE = "BAFT_RESUME_JOB"
"""The job that an operator's restart or rollback has interrupted, until it has committed another step."""
