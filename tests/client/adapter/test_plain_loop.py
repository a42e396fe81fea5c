"""Tell from the bytecode whether `ckpt.step()` is the last statement of its loop."""

from contextlib import nullcontext

import pytest

from baft_client.adapter.loop_body import PlainLoop

UNKNOWN, REST_OF_BODY, NEXT_STEP = "unknown", "rest of the body", "next step"


def run(source, integration=""):
    """Run a script. Return whether its calls of `step()` ended the body, and where those of `fence()` were."""
    loop, ends, places = PlainLoop("adapter"), set(), set()

    def fence():
        places.add(NEXT_STEP if loop.has_next_begun() else REST_OF_BODY if loop.is_after_step() else UNKNOWN)

    adapter = {"__name__": "adapter.checkpointer", "loop": loop, "ends": ends}
    exec(f"def step(): ends.add(loop.note_step())\nstep_of_base = step\n{integration}", adapter)
    script = {
        "__name__": "__main__",
        "fence": fence,
        "work": lambda: None,
        "block": nullcontext,
        "weights": [0],
        "n": 0,
    }
    exec(source, adapter | script)
    return ends, places


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("for n in range(2): work(); step()", True),
        ("for m in range(2):\n for n in range(2): work(); step()\n work()", True),
        ("for n in range(2):\n work()\n if n: step()", True),
        ("while n < 2: work(); step(); n += 1", True),
        ("for n in range(2):\n for m in range(2): work()\n step()", True),
        ("for n in range(2): work(); step(); work()", False),
        ("for n in range(2): work(); step(); weights[0] = 1", False),
        ("for n in range(2): work(); step(); weights *= 2", False),
        ("for n in range(2): work(); step(); work.data = n", False),
        ("for n in range(2):\n work(); step()\n if n: continue\n work()", False),
        ("for n in range(2):\n work(); step()\n for m in weights: work()", False),
        ("for n in range(2):\n with block(): work(); step()", False),
        ("for n in range(2):\n try: work(); step()\n finally: work()", False),
        ("for n in range(2):\n for m in weights: step()\n work()", False),
        ("work(); step()", False),
    ],
)
def test_only_a_call_that_nothing_follows_ends_the_body(source, expected):
    assert run(source)[0] == {expected}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("for n in range(2): fence(); work(); step(); work()", {UNKNOWN, NEXT_STEP}),
        ("for n in range(2): work(); step(); fence()", {NEXT_STEP}),
        ("for n in range(2): work(); step(); fence(); work()", {REST_OF_BODY}),
        ("while n < 2: work(); step(); (lambda: fence())(); work(); n += 1", {REST_OF_BODY}),
        ("for n in range(2): work(); step(); (lambda: (fence(), work()))()", {REST_OF_BODY}),
        ("def train(): step(); fence(); work()\ntrain()", {REST_OF_BODY}),
        ("for n in range(2): (lambda: step())(); fence(); work()", {UNKNOWN}),
        ("for n in range(2): work(); step(); work()\nfence(); work()", {UNKNOWN}),
    ],
)
def test_a_later_call_is_located(source, expected):
    assert run(source)[1] == expected


@pytest.mark.parametrize(("caller", "expected"), [("step", False), ("on_batch_end", True)])
def test_an_integration_ends_the_body_unless_it_only_overrides_step(caller, expected):
    integration = f"def {caller}(): step_of_base()"
    assert run(f"for n in range(2): work(); {caller}(); work()", integration)[0] == {expected}
