"""The daemon's Prometheus metrics. They are computed from memory, so a scrape never waits for Redis, peers or storage.

`MAX_JOBS`, `MAX_STRAGGLERS` and `MAX_SUSPECTS` limit the labels that have no fixed set of values.
"""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Literal, NamedTuple

from prometheus_client import CollectorRegistry, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector
from prometheus_client.utils import floatToGoString

from baftd import __version__
from baftd.checkpoint.model.membership import describe_settings_mismatch
from baftd.checkpoint.model.metadata import TierName
from baftd.checkpoint.model.node_view import NodeView
from baftd.daemon.http.readiness import ReadinessProbe
from baftd.daemon.http.status import StatusSource
from baftd.daemon.runtime.activity import JOB_STATES, SKIP_REASONS, STALL_BUCKETS, TIERS, JobActivity
from baftd.daemon.runtime.faults import DEPENDENCIES, FAULT_KINDS
from baftd.daemon.status.job_summary import summarize_record
from baftd.daemon.status.summary import private_rss_bytes
from baftd.daemon.status.tracker import MAX_JOBS, PROBLEM_KINDS
from baftd.inspection.incidents import incident_status, select_incident
from baftd.inspection.roles import ROLES, RUN_STATES, describe_run
from baftd.supervision.model.incident import KINDS
from baftd.supervision.model.roster import Roster
from baftd.wire.messages.job_reports import REDO_PARTS, RESTART_PHASES, UNWATCHED_REASONS, NodeRole

__all__ = ["METRICS", "MetricSpec", "MetricsExporter"]

JOB_LABEL = "training_job"
"""Prometheus reserves `job` for the name of the scrape configuration."""
MAX_STRAGGLERS = MAX_SUSPECTS = 8
MAX_AGE = 0.5
"""Seconds for which a response is reused, which bounds the CPU time that scrapers can take from commits."""


@dataclass(frozen=True)
class MetricSpec:
    """The definition of a metric. `labels` leaves out `JOB_LABEL`, which all names that begin with baftd_job_ have."""

    name: str
    kind: Literal["gauge", "counter", "histogram"]
    help: str
    labels: tuple[str, ...] = ()


METRICS = (
    MetricSpec("baftd_build_info", "gauge", "Always 1", ("node_name", "version")),
    MetricSpec("baftd_ready", "gauge", "1 if /readyz succeeds"),
    MetricSpec("baftd_start_time_seconds", "gauge", "Unix time at which the daemon started"),
    MetricSpec("baftd_cpu_seconds_total", "counter", "CPU time of the daemon"),
    MetricSpec("baftd_resident_memory_bytes", "gauge", "Resident memory of the daemon, without shared memory"),
    MetricSpec("baftd_shared_memory_used_bytes", "gauge", "Slots, replicas and parity of all jobs"),
    MetricSpec("baftd_shared_memory_available_bytes", "gauge", "Shared memory that can still be allocated"),
    MetricSpec("baftd_overhead_budget_ratio", "gauge", "The overhead_budget setting; absent if interval is set"),
    MetricSpec("baftd_internal_errors_total", "counter", "Unexpected exceptions in the daemon"),
    MetricSpec("baftd_omitted_jobs", "gauge", "Jobs that have no series because of the limit on jobs"),
    MetricSpec("baftd_host_fault", "gauge", "1 while a directory or Redis has this fault", ("dependency", "kind")),
    MetricSpec("baftd_coordinator_up", "gauge", "1 if Redis is reachable, and always on a single node"),
    MetricSpec("baftd_coordinator_pending_reports", "gauge", "Reports that wait for Redis"),
    MetricSpec("baftd_cluster_nodes", "gauge", "Nodes that are alive, stopped or lost", ("state",)),
    MetricSpec("baftd_cluster_settings_mismatch", "gauge", "1 if a live node differs in settings that must match"),
    MetricSpec("baftd_peer_transfer_bytes_total", "counter", "Shard bytes exchanged with peers", ("direction",)),
    MetricSpec("baftd_job_state", "gauge", "1 for the job's state on this node, 0 for the others", ("state",)),
    MetricSpec("baftd_job_node_role", "gauge", "1 for this node's role under --nnodes, 0 for the others", ("role",)),
    MetricSpec("baftd_job_node_rank", "gauge", "This node's node rank, while it has one"),
    MetricSpec("baftd_job_nodes", "gauge", "Nodes of the job that have this role", ("role",)),
    MetricSpec("baftd_job_run_state", "gauge", "1 for the run's state under --nnodes, 0 for the others", ("state",)),
    MetricSpec("baftd_job_incident", "gauge", "1 while an incident of this kind is ongoing", ("kind",)),
    MetricSpec("baftd_job_incident_time_seconds", "gauge", "Unix time of the ongoing or last incident", ("kind",)),
    MetricSpec("baftd_job_incident_suspect", "gauge", "1 for each suspect of that incident", ("node_name",)),
    MetricSpec("baftd_job_incidents_total", "counter", "Attempts of this run that an incident has ended", ("kind",)),
    MetricSpec("baftd_job_straggler_seconds", "gauge", "Extra compute time per step of a slow node", ("node_name",)),
    MetricSpec("baftd_job_unwatched_nodes", "gauge", "Nodes that would not be named if they were slow", ("cause",)),
    MetricSpec("baftd_job_interim_coordinator", "gauge", "1 while a daemon commits the job's steps in place of Redis"),
    MetricSpec("baftd_job_problem", "gauge", "1 while the job has a problem of this kind", ("kind",)),
    MetricSpec("baftd_job_step", "gauge", "Newest step that the last attempt has trained or resumed from"),
    MetricSpec("baftd_job_step_duration_seconds", "gauge", "Mean duration of recent steps"),
    MetricSpec("baftd_job_stride_steps", "gauge", "Steps per call of step(); more than 1 with data sinking"),
    MetricSpec("baftd_job_step_wait_seconds", "gauge", "Training time since the last step"),
    MetricSpec("baftd_job_commit_wait_seconds", "gauge", "Time without a commit, except while paused or stopped"),
    MetricSpec("baftd_job_checkpoint_step", "gauge", "Newest step in the tier that a restart would accept", ("tier",)),
    MetricSpec("baftd_job_checkpoint_age_seconds", "gauge", "Time since the snapshot of that step", ("tier",)),
    MetricSpec("baftd_job_diverged_step", "gauge", "Newest step in the tier, if that has diverged", ("tier",)),
    MetricSpec("baftd_job_resume_step", "gauge", "Step that a restart would resume from"),
    MetricSpec("baftd_job_work_at_risk_steps", "gauge", "Steps in neither this tier nor a more durable one", ("tier",)),
    MetricSpec("baftd_job_work_at_risk_seconds", "gauge", "Time that it takes to repeat those steps", ("tier",)),
    MetricSpec("baftd_job_interval_steps", "gauge", "Steps between snapshots"),
    MetricSpec("baftd_job_interval_seconds", "gauge", "Expected time between commits to the tier", ("tier",)),
    MetricSpec("baftd_job_overhead_ratio", "gauge", "Estimated share of the run time that snapshots cost"),
    MetricSpec("baftd_job_overhead_measured", "gauge", "1 if step times bear out that share, 0 if it is assumed"),
    MetricSpec("baftd_job_cpu_cores", "gauge", "Cores that baftd keeps busy, in the daemon or the ranks", ("part",)),
    MetricSpec("baftd_job_core_scarcity_ratio", "gauge", "0 if a core is idle, 1 if baftd's threads displace training"),
    MetricSpec("baftd_job_stall_seconds", "histogram", "Time for which baftd blocked one rank in one step"),
    MetricSpec("baftd_job_commits_total", "counter", "Steps committed to the tier", ("tier",)),
    MetricSpec("baftd_job_commit_failures_total", "counter", "Steps aborted in the tier", ("tier",)),
    MetricSpec("baftd_job_skips_total", "counter", "Skipped snapshots that this node's ranks reported", ("reason",)),
    MetricSpec("baftd_job_shared_memory_bytes", "gauge", "Slots, replicas and parity of the job"),
    MetricSpec("baftd_job_resumes_total", "counter", "Attempts by the tier that they resumed from", ("tier",)),
    MetricSpec("baftd_job_restore_duration_seconds", "gauge", "Duration of the last resume, with the rendezvous"),
    MetricSpec("baftd_job_failures_total", "counter", "Attempts that failed, however many ranks were affected"),
    MetricSpec("baftd_job_rank_deaths_total", "counter", "Ranks that crashed or were killed, other than by baftd"),
    MetricSpec("baftd_job_goodput_ratio", "gauge", "Share of the job's time not lost to restarts or divergence"),
    MetricSpec("baftd_job_lost_seconds_total", "counter", "Time lost to restarts", ("phase",)),
    MetricSpec("baftd_job_redo_part_seconds_total", "counter", "Parts of the redo phase of restarts", ("part",)),
    MetricSpec("baftd_job_redone_steps_total", "counter", "Steps that ran again after restarts"),
    MetricSpec("baftd_job_last_restart_seconds", "gauge", "Time lost to the last restart", ("phase",)),
    MetricSpec("baftd_job_last_redo_part_seconds", "gauge", "Parts of the last restart's redo phase", ("part",)),
    MetricSpec("baftd_job_last_restart_redone_steps", "gauge", "Steps that ran again after the last restart"),
)  # fmt: skip


def _count_states(nodes: NodeView) -> Counter[str]:
    return Counter("stopped" if node.stopped else "alive" if node.alive else "lost" for node in nodes)


def _has_settings_mismatch(nodes: NodeView, here: str) -> bool:
    return bool(describe_settings_mismatch(here, nodes))


class _RunSamples(NamedTuple):
    """What the metrics show of one version of a roster."""

    version: tuple[str, str]
    """Its tag and its phase, which the reader changes to "over" if no node reports."""
    state: str
    own: NodeRole | None
    counts: Counter[str]


class _Samples:
    """Builds the metric families of one scrape."""

    def __init__(self) -> None:
        self._specs = {spec.name: spec for spec in METRICS}
        self._families = {
            spec.name: Metric(spec.name.removesuffix("_total"), f"{spec.help}.", spec.kind) for spec in METRICS
        }
        self.job = ""
        """The job that further samples belong to, if any."""

    def add(self, name: str, value: float | None, *labels: str) -> None:
        """Add a sample with the values of the metric's labels. A value of None is unknown, and is left out."""
        if value is not None:
            self._add(name, "", dict(zip(self._specs[name].labels, labels, strict=True)), value)

    def add_histogram(self, name: str, bounds: Iterable[float], counts: list[int], total: float) -> None:
        """Add a histogram. `counts` has one more entry than `bounds`, and is not cumulative."""
        for bound, count in zip((*bounds, float("inf")), itertools.accumulate(counts), strict=True):
            self._add(name, "_bucket", {"le": floatToGoString(bound)}, count)  # type: ignore[no-untyped-call]
        self._add(name, "_count", {}, sum(counts))
        self._add(name, "_sum", {}, total)

    def _add(self, name: str, suffix: str, labels: dict[str, str], value: float) -> None:
        if self.job:
            labels[JOB_LABEL] = self.job
        self._families[name].add_sample(name + suffix, labels, float(value))

    def __iter__(self) -> Iterator[Metric]:
        return (family for family in self._families.values() if family.samples)


class MetricsExporter(Collector):
    """Collects and encodes the metrics of a daemon. Use only on the event loop."""

    def __init__(self, source: StatusSource, readiness: ReadinessProbe) -> None:
        self._context = source.context
        self._activity = source.queries.activity
        self._readiness = readiness
        self._started_at = time.time()
        self._responses: dict[str, bytes] = {}
        """Content type -> response, until `_expires`."""
        self._expires = 0.0
        self._runs: dict[str, _RunSamples] = {}
        self._registry = CollectorRegistry()
        self._registry.register(self)

    async def render(self, accept: str) -> tuple[bytes, str]:
        """Return the metrics and their content type, in the format that the HTTP Accept header asks for."""
        try:
            encode, content_type = choose_encoder(accept)
        except (TypeError, ValueError):  # a malformed version parameter
            encode, content_type = choose_encoder("")
        if self._context.clock() >= self._expires:
            await self._activity.memory.refresh()
            self._responses.clear()
            self._expires = self._context.clock() + MAX_AGE
        if content_type not in self._responses:
            self._responses[content_type] = encode(self._registry)
        return self._responses[content_type], content_type

    def collect(self) -> Iterable[Metric]:
        """Return the current metric families."""
        samples, records = _Samples(), self._activity.refresh()
        self._collect_daemon(samples)
        self._collect_cluster(samples)
        for record in records:
            samples.job = record.name
            self._collect_state(samples, record)
            if record.state != "inactive":
                self._collect_progress(samples, record)
                self._collect_counts(samples, record)
        here, rosters = self._context.node, self._activity.rosters.rosters
        jobs = [job for job, one in rosters.items() if one.role_of(here)]
        jobs = sorted(jobs, key=lambda job: rosters[job].phase == "over")[:MAX_JOBS]
        self._runs = {job: self._describe_run(job, rosters[job]) for job in jobs}
        for job, run in self._runs.items():
            samples.job = job
            self._collect_run(samples, run)
        for job in sorted({*jobs, *(record.name for record in records if record.state != "inactive")}):
            samples.job = job
            self._collect_incident(samples, job)
        return list(samples)

    def _collect_incident(self, samples: _Samples, job: str) -> None:
        roster, (reported, counts) = self._activity.rosters.rosters.get(job), self._context.incidents.read(job)
        incident = select_incident(roster, [incident_status(reported)])
        if roster is not None and incident == select_incident(roster):
            counts = roster.history.counts
        for kind in KINDS:
            samples.add("baftd_job_incident", bool(incident and incident.is_ongoing and incident.kind == kind), kind)
            samples.add("baftd_job_incidents_total", counts.get(kind, 0), kind)
        if incident is not None:
            samples.add("baftd_job_incident_time_seconds", incident.at, incident.kind)
            for node in incident.suspects[:MAX_SUSPECTS]:
                samples.add("baftd_job_incident_suspect", 1, node)

    def _describe_run(self, job: str, roster: Roster) -> _RunSamples:
        """Go through the nodes only when the roster has changed."""
        version, known = (roster.tag, roster.phase), self._runs.get(job)
        if known is not None and known.version == version:
            return known
        run = describe_run(roster)
        own = next((node for node in run.nodes if node.name == self._context.node), None)
        return _RunSamples(version, run.state, own, Counter(node.label for node in run.nodes))

    def _collect_run(self, samples: _Samples, run: _RunSamples) -> None:
        own = run.own
        samples.add("baftd_job_node_rank", own.node_rank if own else None)
        for role in ROLES:
            samples.add("baftd_job_node_role", own is not None and own.label == role, role)
            samples.add("baftd_job_nodes", run.counts[role], role)
        for state in RUN_STATES:
            samples.add("baftd_job_run_state", state == run.state, state)

    def _collect_daemon(self, samples: _Samples) -> None:
        context, settings, memory = self._context, self._context.settings, self._activity.memory.newest
        samples.add("baftd_build_info", 1, context.node, __version__)
        samples.add("baftd_ready", not self._readiness.reasons())
        samples.add("baftd_start_time_seconds", self._started_at)
        samples.add("baftd_cpu_seconds_total", time.process_time())
        samples.add("baftd_resident_memory_bytes", private_rss_bytes())
        samples.add("baftd_shared_memory_used_bytes", sum(job.total_bytes for job in memory.jobs.values()))
        samples.add("baftd_shared_memory_available_bytes", memory.available_bytes)
        samples.add("baftd_overhead_budget_ratio", settings.overhead_budget if settings.interval is None else None)
        samples.add("baftd_internal_errors_total", context.counters["internal_errors"])
        samples.add("baftd_omitted_jobs", self._activity.omitted)
        faults = {(fault.dependency, fault.kind) for fault in context.faults.current()}
        for labels in itertools.product(DEPENDENCIES, FAULT_KINDS):
            samples.add("baftd_host_fault", labels in faults, *labels)

    def _collect_cluster(self, samples: _Samples) -> None:
        context, nodes = self._context, self._activity.nodes
        health = context.coordinator.health()
        samples.add("baftd_coordinator_up", health.reachable)
        if not context.coordinator.is_multi_node:
            return
        samples.add("baftd_coordinator_pending_reports", health.waiting)
        samples.add("baftd_peer_transfer_bytes_total", context.counters["bulk_sent"], "sent")
        samples.add("baftd_peer_transfer_bytes_total", context.counters["bulk_fetched"], "received")
        if nodes and health.reachable:
            states = nodes.derive(_count_states)
            for state in ("alive", "stopped", "lost"):
                samples.add("baftd_cluster_nodes", states[state], state)
            samples.add("baftd_cluster_settings_mismatch", nodes.derive(_has_settings_mismatch, context.node))

    def _collect_state(self, samples: _Samples, record: JobActivity) -> None:
        for state in JOB_STATES:
            samples.add("baftd_job_state", state == record.state, state)
        samples.add("baftd_job_shared_memory_bytes", self._activity.memory.newest.job(record.name).total_bytes)

    def _collect_progress(self, samples: _Samples, record: JobActivity) -> None:
        settings, summary = self._context.settings, summarize_record(record)
        for kind in PROBLEM_KINDS:
            samples.add("baftd_job_problem", kind in record.problems, kind)
        if (progress := self._activity.progress.get(record.name)) is not None:
            for slow in progress.stragglers[:MAX_STRAGGLERS]:
                samples.add("baftd_job_straggler_seconds", slow.seconds - slow.expected_seconds, slow.node)
            for cause in UNWATCHED_REASONS:
                samples.add("baftd_job_unwatched_nodes", len(progress.unwatched.get(cause, ())), cause)
        if self._context.coordinator.is_multi_node:
            samples.add("baftd_job_interim_coordinator", record.name in self._context.coordinator.health().interim)
        samples.add("baftd_job_step", record.step)
        samples.add("baftd_job_step_duration_seconds", record.step_seconds)
        samples.add("baftd_job_stride_steps", record.stride)
        samples.add("baftd_job_step_wait_seconds", record.step_wait)
        samples.add("baftd_job_commit_wait_seconds", record.commit_wait)
        samples.add("baftd_job_overhead_ratio", record.overhead)
        samples.add("baftd_job_overhead_measured", record.overhead_measured)
        if (cpu := self._context.activity.counts(record).cpu) is not None:
            samples.add("baftd_job_cpu_cores", cpu.daemon, "daemon")
            samples.add("baftd_job_cpu_cores", cpu.ranks, "ranks")
            samples.add("baftd_job_core_scarcity_ratio", cpu.scarcity)
        samples.add("baftd_job_restore_duration_seconds", record.resumes[-1].seconds if record.resumes else None)
        samples.add("baftd_job_goodput_ratio", summary.goodput)
        for cost in record.ledger.restarts[-1:]:
            samples.add("baftd_job_last_restart_redone_steps", cost.steps_redone)
            for phase, seconds in cost.seconds.items():
                samples.add("baftd_job_last_restart_seconds", seconds, phase)
            for part, seconds in cost.redo_parts.items():
                samples.add("baftd_job_last_redo_part_seconds", seconds, part)

        samples.add("baftd_job_interval_steps", record.interval_steps or None)
        # An interval in seconds is converted to steps only after a warm-up.
        configured = settings.interval.seconds if settings.interval is not None else 0.0
        interval = max(record.interval_steps * record.step_seconds, configured)
        samples.add("baftd_job_interval_seconds", interval, "memory")
        if self._context.tier is not None:
            every = settings.durable_every
            durable = every.seconds or every.steps * record.step_seconds
            samples.add("baftd_job_interval_seconds", max(interval, durable), "durable")

        samples.add("baftd_job_resume_step", summary.resume_step)
        safe_step = 0
        for tier in reversed(self._tiers):
            samples.add("baftd_job_diverged_step", summary.diverged.get(tier), tier)
            if (newest := summary.checkpoints.get(tier)) is not None:
                safe_step = max(safe_step, newest.step)
                age = None if newest.saved_at is None else max(0.0, record.updated_at - newest.saved_at)
                samples.add("baftd_job_checkpoint_step", newest.step, tier)
                samples.add("baftd_job_checkpoint_age_seconds", age, tier)
            at_risk = max(0, record.step - safe_step)
            samples.add("baftd_job_work_at_risk_steps", at_risk, tier)
            samples.add("baftd_job_work_at_risk_seconds", at_risk * record.step_seconds, tier)

    def _collect_counts(self, samples: _Samples, record: JobActivity) -> None:
        """Add the counters, including those at 0: Prometheus cannot see the increase that creates a series."""
        counts = self._context.activity.counts(record)
        for tier in self._tiers:
            samples.add("baftd_job_commits_total", counts.commits[tier], tier)
            samples.add("baftd_job_commit_failures_total", counts.commit_failures[tier], tier)
        for reason in SKIP_REASONS:
            samples.add("baftd_job_skips_total", counts.skips[reason], reason)
        for source in ("none", *TIERS):
            samples.add("baftd_job_resumes_total", counts.resumes[source], source)
        samples.add("baftd_job_failures_total", counts.failures)
        samples.add("baftd_job_rank_deaths_total", counts.rank_deaths)
        samples.add("baftd_job_redone_steps_total", counts.steps_redone)
        for phase in RESTART_PHASES:
            samples.add("baftd_job_lost_seconds_total", counts.lost_seconds.get(phase, 0.0), phase)
        for part in REDO_PARTS:
            samples.add("baftd_job_redo_part_seconds_total", counts.lost_seconds.get(part, 0.0), part)
        samples.add_histogram("baftd_job_stall_seconds", STALL_BUCKETS, counts.stalls, counts.stall_seconds)

    @property
    def _tiers(self) -> list[TierName]:
        """Return the tiers that this daemon is configured to use."""
        used = {"memory": True, "peer": self._context.replicates, "durable": self._context.tier is not None}
        return [tier for tier in TIERS if used[tier]]
