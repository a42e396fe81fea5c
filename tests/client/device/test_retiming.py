"""A report in host time becomes one in device time."""

import random

from baft_client.device.retiming import DeviceStep, retime
from baftd.scheduling.events import Event, EventKind, pack_event, unpack_events
from baftd.scheduling.timeline import Step
from baftd.wire.messages import Timings, WireToken


def report(*events, held_ns=0):
    packed = b"".join(map(pack_event, events))
    token = WireToken(1, "0" * 32)
    return Timings(token=token, rank=0, step=1, begun=1000, period=100, events=packed, copied=True, held_ns=held_ns)


def test_launches_become_the_operations_and_gaps_of_the_device():
    host = report(
        Event(EventKind.FORWARD, 0, 0, 1000, 1020),
        Event(EventKind.WINDOW, EventKind.WAIT_RECV, 0, 1020, 1021, 64),
        Event(EventKind.BACKWARD, 0, 0, 1021, 1060),
        Event(EventKind.FENCE, -1, -1, 1060, 1062),
        held_ns=5,
    )
    step = DeviceStep(50_000, 9000, True, [(2000, 5000, 0)], [(2000, 8000, 600)], (7000, 8000, 0), boundary_stall=30)
    message = retime(host, step)
    times = {event.kind: (event.begin - 50_000, event.end - 50_000) for event in unpack_events(message.events)}
    assert times == {
        EventKind.FORWARD: (0, 2000),
        EventKind.WINDOW: (2000, 5000),
        EventKind.COPY_INSIDE: (2000, 5000),
        EventKind.BACKWARD: (5000, 7000),
        EventKind.COPY_OUTSIDE: (5000, 7000),
        EventKind.FENCE: (7000, 8000),
        EventKind.COPY_FENCE: (7000, 8000),
    }
    assert (message.in_windows, message.outside, message.at_fence) == (300, 200, 100)
    assert (message.period, message.fence_ns, message.held_ns) == (9000, 1000, 1030)


def test_the_hosts_time_counts_only_if_the_device_waited_for_it():
    assert retime(report(held_ns=70), DeviceStep(0, 100, boundary_stall=None)).held_ns == 70
    assert retime(report(held_ns=70), DeviceStep(0, 100, boundary_stall=0)).held_ns == 0


def test_a_host_that_waits_for_computation_does_not_stall_the_device():
    host = report(held_ns=900)
    host.fence_ns = 400
    step = DeviceStep(0, 1000, barrier=(10, 30, 0), boundary_overlap=450, barrier_host_wait=400)
    assert retime(host, step).held_ns == 50 + 20


def test_every_byte_is_counted_once_and_the_daemon_accepts_the_events():
    rng = random.Random(0)
    for _ in range(200):
        edges = sorted(rng.sample(range(10_000), 12))
        windows = [(edges[i], edges[i + 1], i // 2) for i in range(0, 10, 2)]
        edges_of_copies = sorted(rng.choices(range(14_000), k=8))  # staged bytes outlast the period
        copies = [(edges_of_copies[i], edges_of_copies[i + 1], rng.randrange(1, 1 << 34)) for i in range(0, 8, 2)]
        message = retime(report(), DeviceStep(7, 10_000, True, windows, copies, (edges[10], edges[11], 0)))
        assert message.in_windows + message.outside + message.at_fence == sum(copy[2] for copy in copies)
        assert Step.of(0, 1, message.begun, message.period, unpack_events(message.events)).bad == 0
