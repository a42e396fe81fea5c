// Poll the daemon and render the page. URLs are relative, so the page also works below a proxy's path prefix.

import { badge, byId, html, update } from "./dom.js";
import { dateTime, plural } from "./format.js";
import { OverheadChart } from "./overhead.js";
import { renderCheckpoints, renderDaemon, renderJob, renderJobs } from "./panels.js";
import { Timeline } from "./timeline.js";

const POLL_MS = 1000;
const TIMEOUT_MS = 5000;

const main = document.querySelector("main");
const timeline = new Timeline();
const chart = new OverheadChart();

let overview = null;
let lastContact = null;
/** The newest replies about the selected job. */
let details = {};

class HttpError extends Error {
  constructor(status, text) {
    super(text);
    this.status = status;
  }
}

async function get(path, query = {}) {
  const response = await fetch(`api/${path}?${new URLSearchParams(query)}`, {
    signal: AbortSignal.timeout(TIMEOUT_MS),
  });
  if (response.status === 404 && query.job) return null; // the job has expired since the overview was built
  if (!response.ok) throw new HttpError(response.status, await response.text());
  return response.json();
}

const requestedName = () => new URLSearchParams(location.hash.slice(1)).get("job");

/** Return the job that the URL names. If it names none, stay with the job that is shown, or take the first. */
function selectedJob() {
  const named = (name) => overview.jobs.find((job) => job.name === name);
  return requestedName() ? named(requestedName()) : (named(details.job) ?? overview.jobs[0]);
}

function render() {
  if (!overview) return;
  const job = selectedJob();
  main.hidden = false;
  byId("job").hidden = !job;
  renderDaemon(overview);
  renderJobs(overview, job);
  byId("unknown-job").hidden = Boolean(job) || !requestedName();
  update(byId("unknown-job"), `This node knows no recent job named "${requestedName()}".`);
  if (!job) return;
  if (details.job !== job.name) details = { job: job.name };
  renderJob(job, overview);
  renderCheckpoints(details.checkpoints, overview.now);
  timeline.show(details.timeline, job);
  chart.show(details.history, job, overview.daemon.overhead_budget);
}

async function refresh() {
  const previous = overview;
  overview = await get("overview");
  lastContact = Date.now() / 1000;
  if (previous && previous.daemon.version !== overview.daemon.version) location.reload(); // the scripts may differ
  const job = selectedJob()?.name;
  if (job) {
    const paths = ["timeline", "history", "checkpoints"];
    const replies = await Promise.all(paths.map((path) => get(path, { job })));
    if (job === selectedJob()?.name)
      details = { job, ...Object.fromEntries(paths.map((path, at) => [path, replies[at]])) };
  }
}

/** Return a label and an explanation for a failed refresh. A proxy answers with 502 to 504 if the daemon is down. */
function describeFailure({ status, message }) {
  if (status === 503 && message.startsWith("The daemon is starting")) return ["Starting", "The daemon is starting."];
  if (status < 502) return ["Error", `The request failed with HTTP status ${status}.`];
  return ["Disconnected", "The daemon is not responding."];
}

function describeTrouble() {
  const count = overview.jobs.filter((job) => job.needs_attention).length;
  return count && `${plural(count, "job")} ${count === 1 ? "needs" : "need"} attention`;
}

function showConnection(error) {
  const [label, problem] = error ? describeFailure(error) : ["Live"];
  update(byId("connection"), badge(label, error ? "bad" : "good"));
  main.classList.toggle("stale", Boolean(error));
  byId("away").hidden = !error;
  document.title = [error ? label : describeTrouble(), overview?.daemon.node, "baftd"].filter(Boolean).join(" · ");
  if (!error) return;
  const since = lastContact && ` This page shows its state at ${dateTime(lastContact)}.`;
  update(byId("away"), html("strong", {}, problem), since, " Reconnecting automatically.");
}

async function poll() {
  for (;;) {
    if (!document.hidden) {
      const error = await refresh().then(
        () => null,
        (reason) => reason,
      );
      showConnection(error);
      try {
        render();
      } catch (bug) {
        reportError(bug); // keep polling: a frozen page would look healthy
      }
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_MS));
  }
}

window.addEventListener("hashchange", render);
poll();
