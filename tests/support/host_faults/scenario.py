"""The course of one cell, and its checks of the four rules in docs/guarantees.md."""

from __future__ import annotations

import contextlib
import json
import re
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from baft_client.policy import FIRST_STEPS
from scripts.harness.daemon import wait_until
from tests.support.host_faults.faults import create_fault
from tests.support.host_faults.job import NAME, Job
from tests.support.host_faults.site import TIMEOUT, Host, Site, empty
from tests.support.host_faults.table import SHARED_HOME, Cell

REPORT_DEADLINE = 30.0
"""Rule 3."""
RESUME_TIMEOUT = 120.0
"""`resume()` waits for 60 s by default."""
RECREATE_SECONDS = 60.0
"""How long a removed durable directory is reported while a job trains."""

CAUSES = {
    "removed": r"missing|removed|emptied|empty|no such file|does not exist",
    "unmounted": r"mount|missing|no longer|unreachable|refused|cannot (be )?reach|closed|reset|connection lost",
    "full": r"no space|\bfull\b|no room|not enough|out of memory|maxmemory",
    "read_only": r"read.?only",
    "hung": r"respon[ds]|hung|\bhang|answer|timed? ?out",
    "failing": r"input/output error|I/O error|MISCONF|cannot write to its disk",
    "shared": r"already|another|belongs|in use",
    "unshared": r"mount|shar(e|ing)|different|another|other",
}
"""Patterns, one of which a message must contain to name the true cause."""


class Scenario:
    """Runs one cell. A failed check is recorded, and the run continues as far as it can."""

    def __init__(self, cell: Cell, base: Path) -> None:
        self.cell, self.outcome = cell, cell.outcome
        self.violations: list[str] = []
        self.site = Site(base, cluster=cell.topology != "single")
        self.hosts = self.site.hosts
        self.job: Job | None = None
        self.newest = 0
        """The step that the next attempt must resume from."""
        self.kept: set[Path] = set()
        """Durable checkpoints that must survive."""
        self._began = time.monotonic()

    def run(self) -> list[str]:
        """Return the violations."""
        with self._checking("stopped"):
            if self.cell.name == SHARED_HOME:
                self._share_home()
            elif self.outcome.reaction == "refused":
                self._start_second_daemon()
            else:
                self._break_and_repair()
            self._finish()
        return self.violations

    # ------------------------------------------------------------------------------------------ the courses

    def _break_and_repair(self) -> None:
        cell = self.cell
        self._add_hosts()
        self.fault = create_fault(cell, self.site)
        self._train()
        if cell.phase in ("startup", "restore"):
            self._end_attempt()
        if cell.phase == "startup":
            for host in self.fault.hosts:
                host.kill()
            if cell.fault == "unshared" and cell.dependency == "durable":
                empty(self.hosts[-1].volumes["state_dir"])  # a new node, which has never seen the store
        self._log("injecting the fault")
        self.fault.inject()
        if (cell.dependency, cell.fault) == ("durable", "removed"):
            self.kept.clear()
        if cell.phase == "preemption":
            self._preempt()
        elif cell.phase != "startup" or self._start_during_fault():
            self._observe_fault()
        self._log("repairing")
        self.fault.repair()
        self.site.start([host for host in self.hosts if cell.phase != "training" and self._may_be_down(host)])

    def _may_be_down(self, host: Host) -> bool:
        return self.cell.phase in ("startup", "preemption") and host.daemon.poll() is not None

    def _start_second_daemon(self) -> None:
        dependency = self.cell.dependency
        self._add_hosts()
        self._train()
        owner = self.hosts[-1]
        if self.cell.phase != "training":
            self._end_attempt()
        if self.cell.phase == "startup":
            owner.kill()
            if dependency != "state_dir":  # only state_dir has an owner while no daemon runs
                self.site.start([owner])
        second = self.site.new_host("second", **{dependency: owner.volumes[dependency]})
        if dependency == "shm_dir":  # daemons may share /dev/shm, but not a job's slots
            second.env |= {"BAFTD_REDIS": "off", "BAFTD_DURABLE_DIR": "off"}
        refusal = second.start()
        with self._checking("rule 4"):
            if dependency == "shm_dir" and not refusal:
                job = Job([second], self.site.base)
                try:
                    refusal = job.wait_resumed(RESUME_TIMEOUT)
                finally:
                    job.kill()
            assert isinstance(refusal, str), "a second daemon serves the job from the same shm_dir"
            assert refusal, f"a second daemon started on the same {dependency}"
            self._assert_names_cause("the second daemon", refusal)
        second.kill()
        self.site.start([owner] if self._may_be_down(owner) else [])

    def _share_home(self) -> None:
        home = self.site.new_volume("state_dir")
        for name in ("node-a", "node-b"):
            host = self.site.new_host(name, state_dir=home)
            host.env["HOME"] = host.env.pop("BAFTD_STATE_DIR")
            host.apparent_uid = 4242  # root's default is not in its home
            self.hosts.append(host)
        self._train()
        self._end_attempt()
        for host in self.hosts:
            host.kill()
        self.site.start(self.hosts[::-1])

    def _add_hosts(self) -> None:
        # Two nodes that do not share the durable directory are a supported setup, so it takes a third.
        unshared = (self.cell.dependency, self.cell.fault) == ("durable", "unshared")
        names = "a" if self.cell.topology == "single" else "abc" if unshared else "ab"
        self.hosts.extend(self.site.new_host(f"node-{name}") for name in names)

    def _train(self) -> None:
        self.site.start(self.hosts)
        self._resume()
        self._assert_saves()
        wait_until(lambda: self.job.step > FIRST_STEPS + 2, "the job to be no longer new", timeout=TIMEOUT)
        self.kept = set(self.site.durable_steps())

    def _end_attempt(self) -> None:
        """Crash the job. If the cell is about reading the durable tier or losing memory, reboot the nodes too."""
        cell = self.cell
        memory_lost = (cell.dependency, cell.fault, cell.phase) == ("shm_dir", "removed", "startup")
        from_durable = (cell.dependency == "durable" and cell.fault != "removed") or (
            (cell.dependency, cell.fault) == ("shm_dir", "full")
        )
        self.newest, self.job = self.job.crash(durable=memory_lost or from_durable), None
        self.kept = set(self.site.durable_steps())
        if from_durable:
            for host in self.hosts:
                host.power_off()
            self.site.start(self.hosts)

    def _start_during_fault(self) -> bool:
        """Start the affected daemons, and return whether they all run."""
        refusals = [refusal for host in self.fault.hosts if (refusal := host.start())]
        with self._checking("start-up"):
            assert self.outcome.starts in (None, not refusals), refusals[0][-800:] if refusals else "it did not refuse"
        for refusal in refusals:
            with self._checking("rule 3"):
                self._assert_names_cause("the daemon's refusal", refusal)
        return not refusals

    def _observe_fault(self) -> None:
        cell = self.cell
        restoring = self.job is None
        if restoring:
            self.job = Job(self.hosts, self.site.base)
            wait_until(self.fault.has_begun, "the restore to read a shard", timeout=TIMEOUT)
        checks = [("rule 3", check) for check in self._report_checks()]
        checks.append(("rule 1", partial(self._observe_job, restoring)))
        with ThreadPoolExecutor(len(checks)) as pool:
            list(pool.map(lambda check: self._checking(check[0])(check[1])(), checks))
        if cell.fault == "unmounted" and self._is_reported() and cell.dependency != "redis":
            with self._checking("rule 3"):
                written = [str(path) for path in self.site.mount_point(cell.dependency).rglob("*") if path.is_file()]
                assert not written, f"written below the bare mount point: {written[:5]}"

    def _observe_job(self, restoring: bool) -> None:
        if restoring:
            job, self.job = self.job, None
            try:
                resumed = job.wait_resumed(RESUME_TIMEOUT)
            except AssertionError:
                job.kill()
                raise
            self._log(f"resume() during the fault: {resumed}")
            if isinstance(resumed, str):
                assert self.outcome.reaction != "rebuilt", f"resume() refused: {resumed}"
                self._assert_names_cause("resume()", resumed)
                return
            self.job = job
            assert resumed == self.newest, f"resumed from step {resumed} during the fault instead of {self.newest}"
        deadline = time.monotonic() + REPORT_DEADLINE
        if self._is_reported():
            for host in self.fault.hosts:
                with self._checking("rule 3"):
                    log = self.job.logs[host]
                    self._retry(lambda log=log: self._assert_names_cause(log.name, log.read_text()), deadline)
        with self._checking("rule 2"):
            self._assert_progress(self.outcome.continues)
        if (self.cell.dependency, self.cell.fault, self.cell.phase) == ("durable", "unshared", "startup"):
            return  # a node that never had the shared directory writes to its own, as a node with a local disk does
        with self._checking("save()"):
            self._assert_saves(may_fail=self.outcome.continues != ("memory", "durable"))

    def _preempt(self) -> None:
        """Send SIGTERM to every process during the fault, and reboot the nodes."""
        job, self.job = self.job, None
        first = job.step
        wait_until(lambda: job.step >= first + 8, "steps during the fault", timeout=TIMEOUT)
        finished = job.step - 1
        processes = [*job.ranks, *(host.daemon for host in self.hosts)]
        for process in processes:
            process.send_signal(signal.SIGTERM)
        with self._checking("rule 2"):
            wait_until(lambda: all(one.poll() is not None for one in processes), "all to exit", timeout=TIMEOUT)
        job.kill()
        for host in self.hosts:
            host.power_off()
        self.newest = max(self.site.durable_steps(finalized=False).values())
        with self._checking("rule 2"):
            assert self.newest >= finished, f"SIGTERM after step {finished} left step {self.newest} in the store"

    def _finish(self) -> None:
        """Check that the daemons heal, and that the job lost nothing."""
        recreating = (self.cell.dependency, self.cell.fault) == ("durable", "removed")
        deadline = time.monotonic() + TIMEOUT + RECREATE_SECONDS * recreating
        with self._checking("rule 4"):
            for host in self.hosts:
                self._retry(partial(self._assert_no_fault, host), deadline)
        trained_through = self.job is not None
        if not trained_through:
            self._resume()
        with self._checking("rule 4"):
            self._assert_progress(("memory", "durable"))
            for host in self.hosts:
                self._retry(partial(self._assert_healthy, host), time.monotonic() + TIMEOUT)
            self._assert_saves()
        if trained_through:
            self.newest = self.job.crash()
            self._resume()
        with self._checking("rule 1"):
            self._assert_nothing_lost()

    def _resume(self) -> None:
        self.job = Job(self.hosts, self.site.base)
        resumed = self.job.wait_resumed(RESUME_TIMEOUT)
        self._log(f"resume(): {resumed}")
        assert isinstance(resumed, int), f"resume() refused without a fault: {resumed}"
        with self._checking("rule 1"):
            assert resumed == self.newest, f"resumed from step {resumed} instead of {self.newest}"

    # ------------------------------------------------------------------------------------------ the checks

    def _is_reported(self) -> bool:
        """Return whether the fault must be reported. At startup, an empty directory can look like a new node's."""
        cell = self.cell
        looks_new = cell.phase != "training" if cell.fault == "removed" else (
            cell.fault == "unmounted" and cell.phase == "startup" and cell.dependency in ("state_dir", "shm_dir")
        )  # fmt: skip
        return self.outcome.reaction != "rebuilt" and not looks_new

    def _report_checks(self) -> Iterator[Callable[[], None]]:
        deadline = time.monotonic() + REPORT_DEADLINE
        for host in self.hosts:
            if self.outcome.reaction == "rebuilt":
                yield partial(self._retry, partial(self._assert_no_fault, host), deadline)
            elif self._is_reported() and (host in self.fault.hosts or self.cell.fault == "unshared"):
                yield partial(self._assert_reported, host, deadline)
            else:
                yield partial(self._assert_answers, host)

    def _assert_reported(self, host: Host, deadline: float) -> None:
        def metric() -> None:
            shown = [labels for labels, value in host.metric("baftd_host_fault") if value]
            self._assert_lists_fault(f"the metrics of {host.name}", shown)

        def page() -> None:
            issues = host.get("/api/overview").json()["daemon"]["issues"]
            self._assert_names_cause(f"the page of {host.name}", "\n".join(map(json.dumps, issues)))

        def status() -> None:
            result = host.baftd("status")
            assert result.code == 5, f"status on {host.name} exits with {result.code}: {result.text[-600:]}"
            self._assert_names_cause(f"status on {host.name}", " ".join(result.text.split()))

        def status_json() -> None:
            self._assert_lists_fault(f"status --json on {host.name}", host.baftd("status", "--json").json()["faults"])

        def doctor() -> None:
            findings = host.baftd("doctor", "--json").json()["findings"]
            lines = [f"{one['name']}: {one['text']}" for one in findings if one["state"] != "ok"]
            self._assert_names_cause(f"doctor on {host.name}", "\n".join(lines))

        def listing() -> None:
            result = host.baftd("list")
            assert result.code in (0, 5, 6), f"list on {host.name} exits with {result.code}: {result.text[-600:]}"

        # A command that starts before the deadline counts, so the slow ones run once the daemon knows.
        for check in (metric, page):
            with self._checking("rule 3"):
                self._retry(check, deadline)
        for check in (status, *([] if self.outcome.reaction == "cut_off" else [status_json]), doctor, listing):
            with self._checking("rule 3"):
                self._retry(check, deadline)

    def _assert_lists_fault(self, source: str, faults: list[dict[str, str]]) -> None:
        found = [(fault["dependency"], fault["kind"]) for fault in faults]
        expected = [(self.cell.dependency, kind) for kind in self.outcome.kinds]
        assert set(found) & set(expected), f"{source}: expected one of {expected}, found {faults}"
        assert len(found) == 1, f"{source}: a working dependency is blamed too: {faults}"

    def _assert_names_cause(self, source: str, text: str) -> None:
        """Assert that one line has the dependency, by name or path, and the cause."""
        dependency, cause = self.cell.dependency, CAUSES[self.cell.fault]
        subject = dependency.replace("_", "[_ ]")
        if dependency != "redis":
            subject += f"|{re.escape(str(self.site.mount_point(dependency)))}"
        assert "Traceback" not in text, f"{source} shows a traceback: {text[-1200:]}"
        assert any(
            re.search(subject, line, re.IGNORECASE) and re.search(cause, line, re.IGNORECASE)
            for line in text.splitlines()
        ), f"{source} does not name {dependency} and the cause: {text[-800:]!r}"

    def _assert_answers(self, host: Host) -> None:
        result = host.baftd("status", "--json")
        assert result.json().get("pid") == host.daemon.pid, f"status on {host.name}: {result.text[-600:]}"

    def _assert_no_fault(self, host: Host) -> None:
        assert host.daemon.poll() is None, f"the daemon of {host.name} exited with {host.daemon.poll()}"
        shown = [labels for labels, value in host.metric("baftd_host_fault") if value]
        assert not shown, f"{host.name} still reports {shown}"
        self._assert_answers(host)

    def _assert_healthy(self, host: Host) -> None:
        self._assert_no_fault(host)
        result = host.baftd("status")
        assert result.code == 0, f"status on {host.name} exits with {result.code}: {result.text[-800:]}"

    def _assert_progress(self, tiers: tuple[str, ...]) -> None:
        """Assert that steps after the current one are trained, and reach `tiers`."""
        finalized = tiers != ("durable",)  # without Redis, a later restore may finalize the step
        newest = {
            "step": lambda: self.job.step - 3,
            "memory": lambda: min(host.committed() for host in self.hosts),
            "durable": lambda: max(self.site.durable_steps(finalized=finalized).values(), default=0),
        }
        first = self.job.step
        for name in ("step", *tiers):
            wait_until(
                lambda name=name: newest[name]() > first,
                lambda name=name: f"{name} to pass step {first}; it is at {newest[name]()}, the job at {self.job.step}",
                timeout=TIMEOUT,
                pause=0.5,
            )

    def _assert_saves(self, *, may_fail: bool = False) -> None:
        for result in self.job.save(timeout=10 if may_fail else 60):
            if "error" in result:
                assert may_fail, f"save() failed: {result['error']}"
                continue
            path = self.site.store / Path(result["path"]).relative_to(self.site.path("durable"))
            stored = self.site.durable_steps(finalized=self.cell.dependency != "redis")
            assert path in stored, f"save() returned {result['path']}, which is not complete in the real store"

    def _assert_nothing_lost(self) -> None:
        assert not (deleted := self.kept - set(self.site.durable_steps())), f"deleted or damaged: {deleted}"
        for host in self.hosts:
            lines = [
                line for line in host.log.read_text().splitlines() if re.search("event=quarantined|Traceback", line)
            ]
            assert not lines, f"the log of {host.name} has {lines[:3]}"
        states = {
            (row["step"], row["epoch"]): row["state"] for row in self.hosts[0].baftd("list", "--json").json()["rows"]
        }
        assert "quarantined" not in states.values(), f"list shows {states}"
        for path in self.kept:
            step, epoch = map(int, re.findall(r"\d+", path.name))
            assert states.get((step, epoch)) == "committed", f"list shows {path.name} as {states.get((step, epoch))}"
        if self.kept:
            result = self.hosts[0].baftd("verify", str(step), "--job", NAME)
            assert result.code == 0, f"verify {step} exits with {result.code}: {result.text[-600:]}"

    # ------------------------------------------------------------------------------------------ helpers

    @contextlib.contextmanager
    def _checking(self, rule: str) -> Iterator[None]:
        """Record a failed assertion, a hung command or a failed HTTP request, and continue."""
        try:
            yield
        except (AssertionError, ConnectionError, TimeoutError) as error:
            self.violations.append(f"{rule}: {error}")
            self._log(f"VIOLATION of {rule}: {error}")

    @staticmethod
    def _retry(check: Callable[[], None], deadline: float) -> None:
        """Repeat `check` until it passes. Raise the failure of the first try that starts after the deadline."""
        while time.monotonic() < deadline:
            with contextlib.suppress(AssertionError):
                return check()
            time.sleep(min(1.0, max(0.0, deadline - time.monotonic())))
        return check()

    def _log(self, text: str) -> None:
        print(f"{time.strftime('%H:%M:%S')} {time.monotonic() - self._began:5.1f} s  {text}", flush=True)
