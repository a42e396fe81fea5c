"""Reading the attributes of a script's objects while its other threads run."""

import itertools
import sys

from baft_client.adapter._unsaved.graph import ObjectGraph


def test_a_class_may_change_while_its_slots_are_read():
    class Point:
        __slots__ = ("x", "y")

    point, numbers = Point(), itertools.count()
    point.x = 1

    def interleave(frame, event, argument):
        """Add to the class as another thread does when it first copies or pickles an instance."""
        if (number := next(numbers)) < 20:
            setattr(Point, f"cached_{number}", None)
        return interleave

    previous = sys.gettrace()
    sys.settrace(interleave)
    try:
        found = ObjectGraph.attributes(point)
    finally:
        sys.settrace(previous)
    assert found == {"x": 1}
