"""The routes of the web page: its static files and the JSON documents that it polls."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from importlib import resources
from typing import Generic, NamedTuple, TypeVar

import msgspec

from baftd.checkpoint.model.view import JobView
from baftd.daemon.http.history import SAMPLE_INTERVAL, OverheadHistory, OverheadSample
from baftd.daemon.http.redaction import Redactor, known_secrets
from baftd.daemon.http.server import Request, Response, Route, text_response
from baftd.daemon.http.status import StatusSource
from baftd.daemon.http.timeline import Timeline, select_timeline
from baftd.daemon.http.views import Json, checkpoints_view, daemon_view, jobs_view, nodes_view
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.status.bubbles import pacing_status
from baftd.daemon.status.summary import STATUS_TIMEOUT
from baftd.errors import BaftError
from baftd.inspection.health import RUNNING_STATES
from baftd.wire.cluster_timing import round_seconds
from baftd.wire.messages import ListRequest, NodeLossStatus

__all__ = ["CachedQuery", "PageApi", "static_routes"]

MAX_AGE = 0.9
"""Seconds for which a document is reused. The page polls once per second."""
AGE_PER_NODE = 0.002
"""The same for the overview of a large cluster, which takes about a twentieth of that time to build."""
TIMEOUT = 1.0
"""Seconds after which a request gets the previous document."""
CLUSTER_WAIT = 0.3
"""Seconds for which a page that has just been opened waits for the jobs of other nodes."""
PEER_WAIT = 0.5
PEER_MAX_AGE = 1.5
"""Seconds for which other nodes' reports are awaited, and for which they are reused."""
LIST_MAX_AGE = 5.0
REMOTE_LIST_MAX_AGE = 20.0
"""Seconds for which a checkpoint list is reused if it takes requests to other nodes or to an object store."""
LIST_TIMEOUT = 0.3
SLOW_LIST = 5.0
"""Seconds after which the page says that a listing is still running."""
SURVEY_OVERVIEWS = 10
"""The number of overviews for which the survey of a job without ranks is reused."""
KEPT_TIMELINES = 4
"""Jobs whose last timeline is kept after their timings are discarded."""

_CONTENT_TYPES = {
    "css": "text/css; charset=utf-8",
    "html": "text/html; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}

T = TypeVar("T")


def static_routes() -> dict[str, Route]:
    """Return a route for each file of the page.

    The files are read now, so that no request names a path, and upgrading the package does not affect this daemon.
    """
    routes = {}
    for file in (resources.files("baftd.daemon.http") / "static").iterdir():
        if content_type := _CONTENT_TYPES.get(file.name.rpartition(".")[2]):
            path = "/" if file.name == "index.html" else f"/static/{file.name}"
            routes[path] = Route(partial(_constant, Response(file.read_bytes(), content_type)))
    return routes


async def _constant(response: Response, request: Request) -> Response:
    return response


class CachedQuery(Generic[T]):
    """Runs a query on demand, one run at a time, and at most once per `max_age` seconds.

    Its cost is therefore independent of the number of clients. Callers wait for a run only during its first `timeout`
    seconds and otherwise get the previous result, so a query that hangs does not hang them.
    """

    def __init__(
        self, context: DaemonContext, name: str, query: Callable[[], Awaitable[T]], *, max_age: float, timeout: float
    ) -> None:
        self._context = context
        self._name = name
        self._query = query
        self.max_age = max_age
        self._timeout = timeout
        self._running: asyncio.Task[None] | None = None
        self._started = 0.0
        self._expires = float("-inf")
        self.value: T | None = None
        """The newest result, or None if no run has succeeded."""
        self.error = ""
        """Why the last run failed, or an empty string."""

    @property
    def pending_seconds(self) -> float:
        """Return how long the current run has taken, or 0 if there is none."""
        return self._context.clock() - self._started if self._running is not None else 0.0

    async def get(self) -> T | None:
        """Return the newest result, after refreshing it if it is too old."""
        if self._running is None and self._context.clock() >= self._expires:
            self._started = self._context.clock()
            self._running = self._context.tasks.start(self._run(), self._name)
        if self._running is not None and (remaining := self._timeout - self.pending_seconds) > 0:
            await asyncio.wait({self._running}, timeout=remaining)
        return self.value

    async def _run(self) -> None:
        try:
            self.value, self.error = await self._query(), ""
        except (BaftError, OSError) as error:
            self.error = str(error)
            self._context.log.debug("query_failed", query=self._name, why=self.error)
        except Exception:
            self.error = "an internal error occurred; see the daemon's log."
            raise
        finally:
            self._running = None
            self._expires = self._context.clock() + self.max_age


class _Survey(NamedTuple):
    """What all nodes had left of a job, while the coordinator's state was `view`."""

    view: JobView | None
    found: NodeLossStatus | None


@dataclass
class _JobData:
    """What the page keeps about one job."""

    listing: CachedQuery[Json]
    history: OverheadHistory = field(default_factory=OverheadHistory)
    documents: dict[str, CachedQuery[Response]] = field(default_factory=dict)


class PageApi:
    """Builds the page's documents, each at most once per `MAX_AGE` for all clients, and samples the overhead."""

    PATHS = ("/api/overview", "/api/timeline", "/api/history", "/api/checkpoints")

    def __init__(self, source: StatusSource) -> None:
        self._source = source
        self._context = context = source.context
        self._activity = source.queries.activity
        self._redact = Redactor(known_secrets(context.settings, os.environ))
        self._jobs: dict[str, _JobData] = {}
        """The jobs of the overview. Requests cannot add entries."""
        self._remote_jobs: list[str] = []
        """Those among them that only other nodes know."""
        self._timelines: dict[str, Timeline] = {}
        """The last timelines of the jobs that trained most recently, oldest first."""
        self._listing = asyncio.Lock()
        """Held during a listing, so that a hung durable tier occupies only one worker thread."""
        self._overview = self._document("overview", self._build_overview)
        self._surveys = CachedQuery(context, "survey of jobs", self._survey, max_age=MAX_AGE, timeout=PEER_WAIT)
        self._builders = {
            "timeline": self._build_timeline,
            "history": self._build_history,
            "checkpoints": self._build_checkpoints,
        }
        context.tasks.start(self._sample_periodically(), "overhead history")

    def routes(self) -> dict[str, Route]:
        """Return the routes of `PATHS`."""
        routes = {f"/api/{name}": Route(partial(self._get_job_document, name)) for name in self._builders}
        return {"/api/overview": Route(lambda request: _get(self._overview)), **routes}

    def _document(self, name: str, build: Callable[[], Awaitable[object]]) -> CachedQuery[Response]:
        async def encode() -> Response:
            return Response(msgspec.json.encode(await build()), "application/json")

        return CachedQuery(self._context, f"web page {name}", encode, max_age=MAX_AGE, timeout=TIMEOUT)

    async def _get_job_document(self, name: str, request: Request) -> Response:
        job = request.query.get("job", "")
        data = self._jobs.get(job)
        if data is None:
            return text_response("No such job.", 404)
        if name not in data.documents:
            data.documents[name] = self._document(name, partial(self._builders[name], job, data))
        return await _get(data.documents[name])

    # ------------------------------------------------------------------ documents

    async def _build_overview(self) -> Json:
        queries, context = self._source.queries, self._context
        await self._activity.watch_cluster(CLUSTER_WAIT)
        self._overview.max_age = max(MAX_AGE, AGE_PER_NODE * len(self._activity.nodes))
        self._surveys.max_age = SURVEY_OVERVIEWS * self._overview.max_age
        refreshes = (
            self._surveys.get(),
            self._activity.peers.refresh(wait=PEER_WAIT, max_age=PEER_MAX_AGE),
            self._activity.memory.refresh(PEER_WAIT),
        )
        await asyncio.gather(*refreshes)
        status, records = queries.reporter.local_status(self._current_surveys()), self._activity.refresh()
        self._remote_jobs = [name for name in status.progress if name not in context.activity.records]
        self._track([record.name for record in records])
        daemon = daemon_view(status, self._redact, stopping=self._source.is_stopping())
        budget = context.settings.overhead_budget if context.settings.interval is None else None
        return {
            "now": time.time(),
            "daemon": {
                **daemon,
                "replicates": context.replicates,
                "overhead_budget": budget,
                "overhead_limit": context.settings.overhead_budget,
            },
            "jobs": jobs_view(records, self._remote_jobs, status, self._redact),
            "omitted_jobs": self._activity.omitted,
            **nodes_view(status),
        }

    def _ended_jobs(self) -> list[LocalJob]:
        return [job for job in self._source.jobs.values() if job.recorder.record.state not in RUNNING_STATES]

    async def _survey(self) -> dict[str, _Survey]:
        """Ask all nodes what remains of the jobs that have no ranks here, as `baftd status` does."""
        jobs, nodes = self._ended_jobs(), self._activity.nodes
        views = {job.name: job.view for job in jobs}
        deadline = self._context.loop.time() + STATUS_TIMEOUT + round_seconds(len(nodes))
        found = await self._source.queries.reporter.survey(jobs, nodes, deadline)
        return {name: _Survey(view, found[name]) for name, view in views.items()}

    def _current_surveys(self) -> dict[str, NodeLossStatus | None]:
        """Return the surveys of the jobs that have not changed since."""
        surveys = self._surveys.value or {}
        jobs = [job for job in self._ended_jobs() if job.name in surveys]
        return {job.name: surveys[job.name].found for job in jobs if surveys[job.name].view == job.view}

    async def _build_timeline(self, name: str, data: _JobData) -> Timeline:
        job = self._source.jobs.get(name)
        return (_timeline_of(job) if job is not None else None) or self._timelines.get(name) or Timeline()

    async def _build_history(self, name: str, data: _JobData) -> Json:
        return {"fields": OverheadSample._fields, "samples": data.history.samples()}

    async def _build_checkpoints(self, name: str, data: _JobData) -> Json:
        listing = await data.listing.get() or {"rows": None, "issues": []}
        problem = data.listing.error
        if data.listing.pending_seconds > SLOW_LIST:
            problem = f"the durable tier or another node has not answered for {data.listing.pending_seconds:.0f} s."
        if not problem:
            return listing
        issue = {"severity": "warning", "text": f"The list is not up to date: {self._redact(problem)}"}
        return {**listing, "issues": [issue, *listing["issues"]]}

    async def _list_checkpoints(self, name: str) -> Json:
        async with self._listing:
            listing = await self._source.queries.list_checkpoints(ListRequest(job=name))
        return checkpoints_view(listing, time.time(), self._redact)

    # ------------------------------------------------------------------ sampling

    def _track(self, names: list[str]) -> None:
        """Keep data about exactly these jobs and the remote ones."""
        settings = self._context.settings
        max_age = REMOTE_LIST_MAX_AGE if settings.redis or settings.durable_url else LIST_MAX_AGE

        def new_data(name: str) -> _JobData:
            query = partial(self._list_checkpoints, name)
            return _JobData(CachedQuery(self._context, "checkpoint list", query, max_age=max_age, timeout=LIST_TIMEOUT))

        self._jobs = {name: self._jobs.get(name) or new_data(name) for name in (*names, *self._remote_jobs)}
        self._timelines = {name: timeline for name, timeline in self._timelines.items() if name in self._jobs}

    async def _sample_periodically(self) -> None:
        while True:
            records = self._activity.refresh()
            self._track([record.name for record in records])
            for record in records:
                self._jobs[record.name].documents.pop("timeline", None)  # it can be large, and may not be read again
                if record.state == "training" and (job := self._source.jobs.get(record.name)) is not None:
                    self._sample(job, record.step)
            await asyncio.sleep(SAMPLE_INTERVAL)

    def _sample(self, job: LocalJob, step: int) -> None:
        if (pacing := pacing_status(job)) is not None:
            sample = OverheadSample(
                at=time.time(),
                epoch=job.machine.history.epoch,
                step=step,
                interval_steps=pacing.interval,
                overhead=pacing.expected,
                error=pacing.expected_error,
                step_seconds=pacing.step_seconds,
            )
            self._jobs[job.name].history.add(sample)
        if (timeline := _timeline_of(job)) is not None:
            self._timelines.pop(job.name, None)
            self._timelines = dict([*self._timelines.items(), (job.name, timeline)][-KEPT_TIMELINES:])


async def _get(document: CachedQuery[Response]) -> Response:
    """Return a document, or an error if it could not be rebuilt. An old one would pass for the current state."""
    response = await document.get()
    return response if response and not document.error else text_response("The request failed.", 500)


def _timeline_of(job: LocalJob) -> Timeline | None:
    """Return the timeline of the job's latest attempt, or None if it has reported no step."""
    timings = job.planner.attempt_timings
    if timings is None or not (steps := timings.traces.steps_by_rank()):
        return None
    stages = {rank: one.schedule.own(one.place) for rank, one in timings.setups.items() if one.schedule is not None}
    return select_timeline(steps, stages)
