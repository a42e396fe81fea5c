"""The clocks and bounds of job activity records."""

from baftd.daemon.runtime.activity import MAX_DOWNTIME, MAX_RECORDS, ActivityLog, JobActivity


def after(*phases):
    """Return a record that has spent the given (state, seconds), refreshed every 10 s."""
    record, now = JobActivity(name="job", updated_at=0.0), 0.0
    for state, seconds in phases:
        record.advance(state, now)
        for _ in range(seconds // 10):
            now += 10
            record.advance(state, now)
    return record


def test_pauses_and_orderly_stops_are_not_waiting_time():
    record = after(("starting", 20), ("training", 30), ("paused", 5000), ("stopped", 5000), ("training", 10))
    assert (record.commit_wait, record.step_wait, record.ended_at) == (60, 10, None)


def test_a_crash_loop_accumulates_waiting_time():
    assert after(*[("starting", 10), ("failed", 60)] * 20).commit_wait == 1400


def test_a_job_that_is_restarted_late_is_not_overdue():
    assert after(("training", 10), ("failed", 50_000), ("training", 10)).commit_wait == 20 + MAX_DOWNTIME


def test_a_node_that_was_off_overnight_adds_limited_waiting_time():
    record = after(("training", 10))
    record.advance("failed", 50_000.0)
    assert record.commit_wait == 10 + MAX_DOWNTIME


def test_a_clock_that_is_set_back_does_not_make_waits_negative():
    record = after(("training", 30))
    record.advance("training", -1000.0)
    assert record.commit_wait == 30


def test_the_least_recently_used_records_are_dropped():
    log = ActivityLog()
    for number in range(2 * MAX_RECORDS):
        log.counts(log.get("busy", 0.0)).rank_deaths += 1
        log.get(f"job{number}", 0.0)
    assert len(log.records) == MAX_RECORDS
    assert log.counts(log.records["busy"]).rank_deaths == 2 * MAX_RECORDS
