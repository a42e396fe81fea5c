"""What a sample of the training thread's stack counts as progress."""

import sys
import threading

from baft_client.process._progress import ProgressWatch
from baftd.supervision.rank_state import Probe


def progress(watch):
    return watch.complete(Probe(), sys._getframe(1), threading.get_ident()).progress


def forward(watch, samples):
    return [progress(watch) for _ in range(samples)]


def test_each_model_call_counts_once_even_if_no_sample_falls_between_two():
    watch = ProgressWatch()
    first = progress(watch)
    seen = [[count - first for count in forward(watch, 3)] for _ in range(2)]
    assert seen == [[1, 1, 1], [2, 2, 2]]


def test_other_code_is_no_progress():
    watch = ProgressWatch()
    assert progress(watch) == progress(watch)
