"""Parse the trainers' common arguments and record their state after each step.

The trainers stand in for user scripts written against the release. Do not adapt them to API changes.
"""

import argparse
import json
import os
import select
import sys
import time
from pathlib import Path


class Recording:
    def __init__(self):
        parser = argparse.ArgumentParser()
        parser.add_argument("output", type=Path)
        parser.add_argument("--steps", type=int, required=True)
        parser.add_argument("--save", type=int, nargs="*", default=[], help="steps to make durable")
        parser.add_argument("--hold", action="store_true", help="wait to be killed instead of finishing the job")
        parser.add_argument("--variant", default="")
        self.args = parser.parse_args()
        self.rank = int(os.environ.get("RANK", "0"))
        self.world = int(os.environ.get("WORLD_SIZE", "1"))
        self.states = {}

    def has_first_stage(self):
        """Return True if a short training comes before the recorded one. A restarted script skips it.

        Under auto-attach, only the records in `state_dir` then lead the second training to its own job.
        """
        sys.argv[1:] = ["--model", "tiny"]  # a training's identity includes its arguments
        return self.args.variant == "auto" and self.args.hold

    def record(self, step, state):
        """Record the state at `step`. After the last step, write the output file."""
        self.states[step] = state
        if self.args.hold:
            time.sleep(0.2)  # let the daemon commit, so that the next step gets a slot
        if step == self.args.steps:
            partial = self.args.output / f"{self.rank}.partial"
            partial.write_text(json.dumps(self.states))
            partial.rename(partial.with_suffix(".json"))
            if self.args.hold:
                select.select([sys.stdin], [], [], 300)
                os._exit(1)
