"""Hypothesis strategies shared by the pipeline tests."""

from __future__ import annotations

from hypothesis import strategies as st

from baftd.scheduling.operations import Schedule
from baftd.scheduling.schedules import _MODELS, build


@st.composite
def schedules(draw: st.DrawFn) -> Schedule:
    """Draw any schedule with up to 6 ranks."""
    name = draw(st.sampled_from([*_MODELS, "ScheduleGPipe", "Schedule1F1B"]))
    ranks = draw(st.integers(1, 6))
    micro = draw(st.integers(1, 14))
    chunks = None
    if name == "Chimera":
        ranks, micro = 2 * draw(st.integers(1, 3)), 1
        micro = ranks * draw(st.integers(1, 3))
    elif name == "DualPipeV":
        micro += 2 * ranks
    elif name == "Schedule1F1B":
        micro += ranks
    elif name in ("interleaved", "InterleavedZeroBubble", "LoopedBFS", "UnevenInterleaved", "SeqPipe"):
        chunks = draw(st.integers(1, 3))
        if micro > ranks and name in ("interleaved", "InterleavedZeroBubble"):
            micro = ranks * (micro // ranks)
    elif name in ("SeqVPP", "SeqSmartVPP"):
        chunks = draw(st.integers(2, 3))
        micro += ranks
    pieces = draw(st.sampled_from([one for one in (1, 2, 3) if ranks % one == 0])) if name.startswith("Seq") else 1
    return build(name, ranks, micro, chunks, pieces)
