"""The pool of `--warm-restart`, with small scripts and libraries that do not use baftd."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from baftd.launch.attempt import Attempt
from baftd.launch.warm.pool import WarmPool
from baftd.launch.warm.profile import Profile
from baftd.system import syscalls
from baftd.system.processes import descendants, find_process
from scripts.harness.daemon import wait_until

TIMEOUT = 60.0
slow, full = pytest.mark.slow, pytest.mark.full

SCRIPT = """
import os, sys
preloaded = sorted(name for name in sys.modules if name.startswith(("lib_", "own_")))
import json, time
seen = {{}}
{body}
with open("partial", "w") as file:
    json.dump({{"pid": os.getpid(), "preloaded": preloaded, **seen}}, file)
os.rename("partial", "result")
while not os.path.exists("end"):
    time.sleep(0.02)
exec(open("end").read())
"""

UNSAFE_TO_FORK = {
    "descriptor": "log = open('log', 'a')",
    "thread": "import threading, time; threading.Thread(target=time.sleep, args=(600,), daemon=True).start()",
    "native thread": "from ctypes import *; c = CDLL(None); c.pthread_create(byref(c_ulong()), None, c.pause, None)",
    "shared memory": "import mmap; shared = mmap.mmap(-1, 4096)",
    "temporary directory": "import tempfile; kept = tempfile.TemporaryDirectory()",
    "child": "import subprocess; child = subprocess.Popen(['sleep', '600'])",
}


class Job:
    """The attempts of one script. Modules named lib_* pose as parts of SciPy, and own_* are next to the script."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.messages: list[str] = []
        self.pool = WarmPool(self.messages.append, park_delay=0.0)
        self.attempt: Attempt | None = None
        self.number = -1
        (root / "installed").mkdir(exist_ok=True)

    def write(self, body: str, **modules: str) -> None:
        (self.root / "train.py").write_text(SCRIPT.format(body=textwrap.dedent(body)))
        self.install("scipy", {f"{name}.py": modules.pop(name) for name in list(modules) if name.startswith("lib_")})
        for name, source in modules.items():
            (self.root / f"{name}.py").write_text(source)

    def install(self, distribution: str, files: dict[str, str], metadata: dict[str, str] | None = None) -> None:
        """Leave what pip leaves."""
        metadata = {"RECORD": "".join(f"{name},,\n" for name in files), **(metadata or {})}
        files = files | {f"{distribution}-1.dist-info/{name}": text for name, text in metadata.items()}
        for name, text in files.items():
            path = self.root / "installed" / name
            path.parent.mkdir(exist_ok=True)
            path.write_text(text)

    def start(self, shell: str = "", *, python: str = "train.py", wait: bool = True, **variables: str) -> Any:
        """Start an attempt after the shell commands `shell`, and return what the script has seen."""
        self.stop()
        self.number += 1
        self.messages.clear()
        for name in ("result", "end"):
            (self.root / name).unlink(missing_ok=True)
        environment = {
            "PATH": os.environ["PATH"], "PYTHONPATH": str(self.root / "installed"),
            "BAFT_RESTART_COUNT": str(self.number), **variables,
        }  # fmt: skip
        script = f"cd {self.root}\n{shell}\nexec {sys.executable} {python} <train.py >out 2>err"
        self.attempt = self.pool.start(
            ["sh", "-c", script], environment, directory=self.root / "none", grace=1.0, ignored_signals=[]
        )
        return self.result() if wait else None

    def result(self) -> Any:
        wait_until((self.root / "result").exists, lambda: f"the script: {self.read('err')}", timeout=TIMEOUT)
        return json.loads(self.read("result"))

    def read(self, name: str) -> str:
        return (self.root / name).read_text()

    def wait_for(self, text: str) -> None:
        wait_until(lambda: text in "".join(self.messages), lambda: f"{text!r} in {self.messages}", timeout=TIMEOUT)

    def park(self, *arguments: str, **options: Any) -> Any:
        result = self.start(*arguments, **options)
        self.wait_for("ready")  # or "not ready", or "Still ready"
        return result

    def end(self, code: str) -> int:
        """Make the script run `code` last, and return the exit status of the command."""
        (self.root / "next").write_text(code)
        (self.root / "next").rename(self.root / "end")
        return self.wait()

    def wait(self) -> int:
        attempt = self.attempt
        assert attempt is not None
        wait_until(lambda: attempt.poll() or attempt.is_over, "the attempt's end", timeout=TIMEOUT)
        return attempt.exits[attempt.pid]

    def stop(self) -> None:
        if self.attempt is not None:
            for process in self.attempt.processes():
                process.send(signal.SIGKILL)
            self.wait()
            self.attempt.close()
            self.attempt = None


def parked_pids() -> list[int]:
    found = []
    for process in descendants([os.getpid()]):
        with contextlib.suppress(OSError):
            found += [process.pid] * Path(f"/proc/{process.pid}/cmdline").read_bytes().startswith(b"baft-parked")
    return found


@pytest.fixture
def job(tmp_path: Path) -> Iterator[Job]:
    job = Job(tmp_path)
    yield job
    job.stop()
    parked = parked_pids()
    job.pool.close()
    wait_until(lambda: not any(map(find_process, parked)), "the end of the parked processes", timeout=TIMEOUT)


def test_a_trainer_that_attaches_before_its_handover_is_reported_as_warm(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    hand_over = job.pool._hand_over

    def attach_and_hand_over(role: Any, parked: Any, pid: int, *summary: str) -> None:
        job.pool.note_trainers([pid])
        hand_over(role, parked, pid, *summary)

    monkeypatch.setattr(job.pool, "_hand_over", attach_and_hand_over)
    job.write("import lib_a", lib_a="")
    job.park()
    assert job.start()["preloaded"] == ["lib_a"]
    job.wait_for("starts")
    assert "cold" not in "".join(job.messages)


def test_a_warm_start_sees_what_a_cold_one_does(job: Job) -> None:
    body = """
    import importlib.util, resource, signal, own_model, lib_a
    importlib.util.find_spec("lib_probed")
    try:
        import lib_missing
    except ImportError:
        pass
    seen.update(before=os.environ.get("BY_CALL"))
    lib_a.configure()
    import lib_lazy
    print("script")
    seen.update(
        lazy=lib_lazy.VALUE, argv=sys.argv, path=sys.path, name=__name__, flags=list(sys.flags), input=sys.stdin.read(),
        environment=dict(os.environ), umask=os.umask(0), files=resource.getrlimit(resource.RLIMIT_NOFILE),
        hangup=signal.getsignal(signal.SIGHUP), title=open("/proc/self/cmdline").read(),
        descriptors=sorted(os.listdir("/proc/self/fd")), comm=open("/proc/self/comm").read(),
    )
    """
    job.write(
        body, own_model="import lib_b", lib_b="import sys; print('b'); print('warning', file=sys.stderr)",
        lib_a="import os\nos.environ['BY_IMPORT'] = '1'\ndef configure(): os.environ['BY_CALL'] = '2'",
        lib_lazy="import os; VALUE = os.environ['BY_CALL']", lib_probed="",
    )  # fmt: skip
    shell, python = "umask 027; ulimit -Sn 333; trap '' HUP", "-O -X dev train.py 'a b' ''"
    cold = job.park(shell, python=python)
    assert job.end("1 / 0") == 1
    streams = job.read("out"), job.read("err")
    warm = job.start(shell, python=python)
    assert job.end("1 / 0") == 1
    assert (cold.pop("preloaded"), warm.pop("preloaded")) == ([], ["lib_a", "lib_b", "lib_lazy"])
    assert [one["environment"].pop("BAFT_RESTART_COUNT") for one in (cold, warm)] == ["0", "1"]
    assert {**cold, "pid": 0} == {**warm, "pid": 0}
    assert streams == (job.read("out"), job.read("err"))
    assert streams[0] == "b\nscript\n"


@pytest.mark.parametrize(
    ("ending", "status"),
    [
        pytest.param("sys.exit(7)", 7, marks=full),
        pytest.param("", 0, marks=full),
        pytest.param("os.kill(os.getpid(), 9)", -9, marks=full),
        pytest.param("raise KeyboardInterrupt", -2, marks=slow),
    ],
)
def test_the_exit_status_is_mirrored(job: Job, ending: str, status: int) -> None:
    job.write("import lib_a", lib_a="")
    job.park(python="-m train")
    assert job.start(python="-m train")["preloaded"] == ["lib_a"]
    assert job.end(ending) == status


@slow
def test_a_worker_dies_with_its_stand_in_and_its_children_belong_to_the_attempt(job: Job) -> None:
    job.write(
        "import subprocess, lib_a; child = subprocess.Popen(['sleep', '600']); seen['child'] = child.pid", lib_a=""
    )
    job.park()
    warm = job.start()
    attempt = job.attempt
    assert attempt is not None
    job.wait_for("starts in a parked process")
    tree = [(process.pid, process.parent) for process in attempt.processes()]
    assert tree[1:] == [(warm["pid"], attempt.pid), (warm["child"], warm["pid"])]
    os.kill(attempt.pid, signal.SIGKILL)
    wait_until(lambda: [one.pid for one in attempt.processes()] == [warm["child"]], "the worker's end", timeout=TIMEOUT)
    assert not attempt.is_over


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"shell": "echo >>installed/lib_a.py"}, "installed/lib_a.py has changed"),
        pytest.param({"OMP_NUM_THREADS": "3"}, "changed since the last start: OMP_NUM_THREADS", marks=slow),
        pytest.param({"MASTER_PORT": "2"}, "MASTER_PORT has changed, and a library reads it", marks=slow),
        pytest.param({"shell": "mkdir installed/new-1.dist-info"}, "packages were installed or removed", marks=full),
        pytest.param({"shell": "echo >>train.py"}, "train.py has changed", marks=full),
        pytest.param({"shell": "echo >>own_a.py"}, "own_a.py has changed", marks=full),
        pytest.param({"python": "-O train.py"}, "command line", marks=full),
        pytest.param({"shell": "ulimit -Sn 222"}, "resource limits", marks=full),
        pytest.param({"shell": "exec 7<train.py"}, "inherited file descriptors", marks=full),
    ],
)
def test_a_difference_makes_the_start_cold(job: Job, change: dict[str, Any], reason: str) -> None:
    job.write("import lib_a, own_a", own_a="", lib_a="import os; os.getenv('MASTER_PORT'); dict(os.environ)")
    job.park()
    assert job.start(**change)["preloaded"] == []
    job.wait_for("starts cold")
    assert job.messages[0].startswith("warm restart: train.py starts cold: ")
    assert reason in job.messages[0]


@pytest.mark.parametrize(
    ("line", "library", "reason"),
    [
        ("os.environ['THREADS'] = '1'", "", "train.py:6 changes THREADS"),
        pytest.param("random.seed(0)", "import random; random.random()", "uses the generator of `random`", marks=slow),
        pytest.param("", "import own_a", "imports own_a, which is not a known library", marks=full),
        pytest.param("logging.basicConfig()", "import logging; logging.root.hasHandlers()", "logger root", marks=slow),
        *(
            pytest.param(*case, marks=full)
            for case in [
                ("logging.basicConfig(level=20)", "import logging; logging.getLogger('b').info('')", "logger root"),
                ("logging.getLogger('b').setLevel(9)", "import logging as l; l.getLogger('b').setLevel(5)", "logger b"),
                ("warnings.simplefilter('ignore')", "import warnings; warnings.warn('old')", "the warning filters"),
                ("warnings.simplefilter('error')", "", "which warnings are errors"),
                ("signal.signal(10, print)", "import signal; signal.signal(10, repr)", "the handler of signal 10"),
                ("os.chdir('installed'); import lib_b; os.chdir('..')", "", "the working directory"),
                ("sys.stderr = open('log', 'w')", "", "changes sys.stderr"),
                ("sys.modules['tensorflow'] = None", "", "changes sys.modules['tensorflow']"),
                ("lib_a.load = lambda: 0", "", "changes lib_a.load"),
                ("import torch; torch.set_default_dtype(torch.float64)", "", "default dtype"),
                ("import torch; torch.set_default_device('meta')", "", "or device"),
                ("random.getstate = len", "", "the state of the process cannot be read"),
                ("time.sleep(5); os.environ['THREADS'] = '1'", "", "changes THREADS"),
            ]
        ),
        pytest.param("sys.ok = 1", "import sys; sys.ok", "importing lib_b raises AttributeError", marks=full),
    ],
)
def test_preloading_stops_before_an_unsafe_import(job: Job, line: str, library: str, reason: str) -> None:
    body = f"import logging, random, signal, warnings, lib_a; {line}\nimport lib_b, lib_c"
    job.write(body, lib_a="", lib_b=library, lib_c="", own_a="")
    job.park()
    job.wait_for(reason)  # The parked process can be ready before a slow script reaches the import.
    assert job.start()["preloaded"] == ["lib_a"]
    job.wait_for("scipy")
    assert "preloaded. Later imports are cold: " in "".join(job.messages)


def test_preloading_continues_past_state_that_no_import_uses(job: Job) -> None:
    body = """
    import logging, random, signal, warnings
    seen["levels"] = [logging.root.level, type(logging.root) is logging.RootLogger]
    logging.basicConfig(level=logging.INFO), random.seed(0), signal.signal(10, print), warnings.simplefilter("ignore")
    import lib_a
    """
    job.write(body, lib_a="import logging, warnings; logging.getLogger('a').debug(''); warnings.simplefilter('once')")
    cold, warm = job.park(), job.start()
    assert (warm["preloaded"], warm["levels"]) == (["lib_a"], cold["levels"])
    job.wait_for("train.py starts in a parked process, with scipy preloaded.")


@pytest.mark.parametrize(
    ("body", "reason"),
    [("os.environ['A'] = '1'; import lib_a", "train.py:6 changes A"), pytest.param("", "no library", marks=full)],
)
def test_a_start_without_any_library_is_reported_as_cold(job: Job, body: str, reason: str) -> None:
    job.write(body, lib_a="")
    job.park()
    (message,) = job.messages
    assert message.startswith(f"warm restart: not ready: train.py will start cold: {reason}")
    job.start()
    job.wait_for(f"train.py starts cold: {reason}")
    assert "ready" not in "".join(job.messages)


@pytest.mark.parametrize(
    ("line", "before", "after"),
    [
        pytest.param("", "ready, with 4", "train.py starts in a parked process, with scipy preloaded.", marks=slow),
        pytest.param("os.environ['A'] = '1'", "not ready", "train.py starts cold: train.py:6 changes A", marks=full),
        pytest.param("if os.getenv('RANK') == '1': os.putenv('A', '')", "not ready", "=1) starts cold", marks=full),
    ],
)
def test_a_restart_prints_one_line_for_all_ranks(job: Job, line: str, before: str, after: str) -> None:
    launcher = """import os, subprocess, sys, lib_a
ranks = [subprocess.Popen([sys.executable, "train.py"], env=os.environ | {"RANK": rank}) for rank in "012"]
ranks[0].wait()
"""
    job.write(f"{line}\nimport lib_a; time.sleep(600 * int(os.environ['RANK']))", lib_a="", own_launcher=launcher)
    job.park(python="own_launcher.py")
    assert job.messages[-1].startswith(f"warm restart: {before}")
    job.start(python="own_launcher.py")
    job.wait_for(after)
    wait_until(job.pool.journals, "the parked processes", timeout=TIMEOUT)
    (message,) = job.messages
    assert "own_launcher.py starts in a parked process" in message


@pytest.mark.parametrize(
    ("line", "is_patch"),
    [
        ("import needed; lib_a.Lazy", False),
        pytest.param("lib_a.Lazy", False, marks=full),
        pytest.param("import needed; lib_a.load = needed.Lazy", True, marks=full),
        pytest.param("import other; lib_a.Lazy = other.Lazy", True, marks=full),
        pytest.param("lib_a.load = lib_a.partial(lib_a.load)", True, marks=full),
    ],
)
def test_a_lazy_attribute_is_not_a_patch(job: Job, line: str, is_patch: bool) -> None:
    library = """from functools import partial
placeholder = None
def load(): pass
def __getattr__(name):
    if name != "Lazy":
        raise AttributeError(name)
    from needed import Lazy
    globals().update(Lazy=Lazy, placeholder=Lazy, bound=partial(load))
    return Lazy
"""
    job.write(f"import lib_a; {line}; import lib_b")
    job.install("scipy", {"lib_a.py": library, "lib_b.py": ""}, {"METADATA": "\nRequires-Dist: Needed-Core>=1\n"})
    job.install("needed_core", {"needed.py": "class Lazy: pass"})
    job.install("other", {"other.py": "class Lazy: pass"})
    job.park()
    assert job.start()["preloaded"] == (["lib_a"] if is_patch else ["lib_a", "lib_b"])


@pytest.mark.parametrize(
    ("line", "is_preloaded"),
    [
        ("dictConfig({'version': 1})", False),
        pytest.param("fileConfig('logging.ini')", False, marks=full),
        pytest.param("import lib_configures; dictConfig({'version': 1})", False, marks=full),
        pytest.param("[getLogger(name).setLevel(40) for name in list(root.manager.loggerDict)]", False, marks=full),
        pytest.param("dictConfig(keep | {'loggers': {'b': {'level': 20}}})", False, marks=full),
        pytest.param("dictConfig(keep | {'root': {'level': 20}})", True, marks=full),
    ],
)
def test_logging_is_configured_as_in_a_cold_start(job: Job, line: str, is_preloaded: bool) -> None:
    body = f"""
    from logging import getLogger, root
    from logging.config import dictConfig, fileConfig
    keep = dict(version=1, disable_existing_loggers=False)
    {line}
    from lib_b import log
    seen["logger"] = [log.disabled, log.level]
    """
    job.write(
        body, lib_b="import logging; log = logging.getLogger('b.c'); log.setLevel(10)",
        lib_configures="import logging.config; logging.config.dictConfig({'version': 1})",
    )  # fmt: skip
    ini = "[formatters]\nkeys=\n[handlers]\nkeys=\n[loggers]\nkeys=root\n[logger_root]\nhandlers="
    (job.root / "logging.ini").write_text(ini)
    cold, warm = job.park(), job.start()
    assert cold["logger"] == warm["logger"] == [False, 10]
    assert ("lib_b" in warm["preloaded"]) == is_preloaded


COUNT_RUNS = "with open('runs', 'a') as file: file.write('x')\n"
LOCAL = {"direct_url.json": '{"dir_info": {}, "url": "file:///src"}'}


@pytest.mark.parametrize(
    ("distribution", "package", "metadata", "python"),
    [
        ("project", "project", {}, "bin/train"),
        pytest.param("project", "project", {}, "-m project", marks=full),
        pytest.param("project", "project", {}, "train.py", marks=full),
        pytest.param("project", "datasets", {}, "train.py", marks=slow),
        pytest.param("datasets", "datasets", LOCAL, "train.py", marks=full),
    ],
)
def test_an_installed_project_is_not_run_but_its_libraries_are_preloaded(
    job: Job, distribution: str, package: str, metadata: dict[str, str], python: str
) -> None:
    job.write(f"import {package}, lib_b", lib_a="", lib_b="")
    mains = dict.fromkeys([f"{package}/__main__.py", "../bin/train"], job.read("train.py"))
    job.install(distribution, {f"{package}/__init__.py": f"{COUNT_RUNS}import lib_a", **mains}, metadata)
    job.park(python=python)
    assert job.read("runs") == "x"
    assert job.start(python=python)["preloaded"] == ["lib_a", "lib_b"]
    assert job.read("runs") == "xx"


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(kind, marks=slow if kind == "plugin" else full)
        for kind in ("plugin", "local", "console script", "module", "editable")
    ],
)
def test_a_library_cannot_pull_the_project_in(job: Job, kind: str) -> None:
    plugin = "from importlib.metadata import EntryPoint; EntryPoint('a', 'project', 'backends').load()"
    job.write("import lib_a, lib_b", lib_a="import helper", lib_b=plugin if kind == "plugin" else "import project")
    job.install("helper", {"helper.py": ""})
    files = {"project.py": COUNT_RUNS, **dict.fromkeys(["../bin/train", "cli.py"], job.read("train.py"))}
    if kind == "editable":
        finder = f"""import importlib.util, sys
class Finder:
    def find_spec(name, *_):
        return importlib.util.spec_from_file_location(name, "{job.root}/src/project.py") if name == "project" else None
sys.meta_path.append(Finder)
"""
        files = {"../src/project.py": COUNT_RUNS, "sitecustomize.py": finder}
    job.install("project", files, LOCAL if kind == "local" else {})
    python = {"console script": "bin/train", "module": "-m cli"}.get(kind, "train.py")
    job.park(python=python)
    assert job.read("runs") == "x"
    job.wait_for("importing lib_b imports project, which is not a known library")
    assert job.start(python=python)["preloaded"] == ["lib_a"]


@full
@pytest.mark.parametrize(("seed", "preloaded"), [("before", []), ("after", ["lib_a"])])
def test_an_import_may_draw_from_random_until_the_script_seeds_it(job: Job, seed: str, preloaded: list[str]) -> None:
    lines = ["random.seed(0)", "import lib_a"][:: 1 if seed == "before" else -1]
    body = "\n".join(["import random", *lines, "seen['drawn'] = random.random()"])
    job.write(body, lib_a="import random; random.random(); import colorsys")
    cold, warm = job.park(), job.start()
    assert (warm["preloaded"], warm["drawn"]) == (preloaded, cold["drawn"])


@slow
def test_an_import_that_opens_a_device_is_not_preloaded(job: Job) -> None:
    """The device is simulated by a file, which the library adds to the list of devices."""
    library = f"""import sys
device = open({str(job.root / "own_a.py")!r})
if "_baftd_parked" in sys.modules:
    sys.modules["_baftd_parked"].DEVICES += (device.name,)
"""
    job.write("import lib_a, lib_b", lib_a="", lib_b=library, own_a="")
    job.park()
    job.wait_for("importing lib_b opens")
    assert job.start()["preloaded"] == ["lib_a"]


def test_a_second_failure_uses_a_process_that_is_still_importing(job: Job) -> None:
    blocking = """import os, time
if open("/proc/self/comm").read() == "baft-parked\\n":
    open("importing", "w").close()
    while not os.path.exists("continue"):
        time.sleep(0.01)
"""
    job.write("import lib_a, lib_b", lib_a=blocking, lib_b="")
    job.start()
    wait_until((job.root / "importing").exists, "the parked process", timeout=TIMEOUT)
    job.start(wait=False)
    wait_until(lambda: any(role.request for role in job.pool._roles), "the request", timeout=TIMEOUT)
    (job.root / "continue").touch()
    assert job.result()["preloaded"] == ["lib_a"]
    job.wait_for("ready, with")
    assert job.start()["preloaded"] == ["lib_a", "lib_b"]


@slow
def test_forks_of_one_parked_process_serve_restarts_in_quick_succession(job: Job) -> None:
    library = "import os, tempfile; PID = os.getpid(); tempfile.TemporaryDirectory().cleanup(); print('once')"
    job.write("import lib_a; seen.update(importer=lib_a.PID, port=os.getenv('MASTER_PORT'))", lib_a=library)
    job.park()
    (parked,) = parked_pids()
    for status, port in enumerate(["1", "1", None]):
        warm = job.start(**({"MASTER_PORT": port} if port else {}))
        assert (warm["importer"], warm["port"], os.getsid(warm["pid"])) == (parked, port, warm["pid"])
        assert job.end(f"sys.exit({status})") == status
        assert job.read("out") == "once\n"
    assert parked_pids() == [parked]


@full
def test_a_fork_outlives_its_parked_process(job: Job) -> None:
    job.write("import lib_a", lib_a="")
    job.park()
    job.park()
    job.messages.clear()
    os.kill(parked_pids()[0], signal.SIGKILL)
    job.wait_for("ready, with")
    assert job.end("sys.exit(7)") == 7
    assert job.start()["preloaded"] == ["lib_a"]


@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=slow if kind == "thread" else full) for kind in UNSAFE_TO_FORK]
)
def test_a_process_that_is_unsafe_to_fork_runs_the_script_itself(job: Job, kind: str) -> None:
    job.write(
        "import lib_a; seen['importer'] = lib_a.PID", lib_a=f"{UNSAFE_TO_FORK[kind]}\nimport os; PID = os.getpid()"
    )
    job.park(TMPDIR=str(job.root))
    warm = job.start(TMPDIR=str(job.root))
    assert (warm["preloaded"], warm["importer"]) == (["lib_a"], warm["pid"])


@slow
def test_pythons_warning_about_forking_with_threads_does_not_end_a_parked_process(job: Job) -> None:
    job.write("import lib_a", lib_a=UNSAFE_TO_FORK["native thread"])
    job.park(PYTHONWARNINGS="error::DeprecationWarning")
    assert job.start(PYTHONWARNINGS="error::DeprecationWarning")["preloaded"] == ["lib_a"]


@full
@pytest.mark.parametrize(
    ("library", "distinct"),
    [("random.random()", 3), ("random.seed(1); numpy.random.seed(1); torch.manual_seed(1); random.random()", 1)],
)
def test_forks_draw_the_same_numbers_only_if_an_import_has_seeded_them(job: Job, library: str, distinct: int) -> None:
    body = """
    import lib_a, random, numpy, torch
    seen.update(forked=lib_a.PID != os.getpid(), drawn=[random.random(), numpy.random.rand(), torch.rand(4).tolist()])
    """
    job.write(body, lib_a=f"import os, random, numpy.random, torch; PID = os.getpid(); {library}")
    results = [job.park(), job.start(), job.start()]
    assert [one["forked"] for one in results] == [False, True, True]
    assert [len({str(one["drawn"][index]) for one in results}) for index in range(3)] == [distinct] * 3


@full
def test_a_parked_process_that_dies_is_replaced_once(job: Job) -> None:
    job.write("import lib_a", lib_a="")
    job.park()
    for expected in ("ready, with", "its parked process has died 2 times"):
        job.messages.clear()
        os.kill(parked_pids()[0], signal.SIGKILL)
        job.wait_for(expected)
    assert job.park()["preloaded"] == []
    assert job.start()["preloaded"] == ["lib_a"]


@slow
def test_a_crash_loop_gets_a_cold_attempt(job: Job) -> None:
    job.write("import lib_a", lib_a="")
    job.park()
    job.park()
    job.pool.note_failures(1, 3, attached=True)
    job.pool.note_failures(5, 99, attached=False)
    assert job.start()["preloaded"] == ["lib_a"]
    job.wait_for("starts in a parked process")
    job.pool.note_failures(2, 99, attached=True)
    job.wait_for("starting cold: the last attempt was warm and committed no newer step")
    assert job.start()["preloaded"] == []


@full
def test_an_inherited_descriptor_cannot_be_parked(job: Job) -> None:
    job.write("")
    job.start("exec 7<train.py")
    job.wait_for("will start cold: a parked process cannot have the same inherited file descriptors")


@full
def test_helpers_of_a_rank_are_not_parked(job: Job) -> None:
    body = "import subprocess; subprocess.Popen([sys.executable, 'own_helper.py'], stdout=-1).stdout.readline()"
    job.write(f"import lib_a; {body}", lib_a="", own_helper="import time; print(flush=True); time.sleep(600)")
    job.park("export LOCAL_RANK=0")
    assert job.messages == ["warm restart: ready, with 1 parked process."]


@full
def test_the_compile_cache_stays_when_tmpdir_changes(job: Job) -> None:
    body = "from torch._inductor.runtime.cache_dir_utils import cache_dir; seen['cache'] = cache_dir()"
    job.write(body)
    first, second = (job.start(f"export TMPDIR=$(mktemp -d -p {job.root})")["cache"] for _ in range(2))
    assert first == second
    assert first.startswith(str(job.root))


@pytest.mark.parametrize(
    ("arguments", "program"),
    [
        ("-u -X dev -Wignore a.py -m b", "a.py"),
        ("-um torch.distributed.run a.py", "torch.distributed.run"),
        ("-mpackage", "package"),
        ("-c pass", "-c"),
        ("-u -", ""),
    ],
)
def test_the_program_of_a_command_line(arguments: str, program: str) -> None:
    assert Profile("python", ["python", *arguments.split()], {}, [], {}, {}).program == program


@full
def test_a_used_process_is_replaced_once_the_job_has_caught_up(job: Job, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("baftd.launch.warm.pool.CATCH_UP_DELAY", float("inf"))
    job.write("import lib_a", lib_a=UNSAFE_TO_FORK["descriptor"])
    job.pool.is_catching_up = True  # a cold attempt is not held back
    job.park()
    assert job.start()["preloaded"] == ["lib_a"]
    with pytest.raises(AssertionError):
        wait_until(parked_pids, "a parked process", timeout=2)
    job.pool.is_catching_up = False
    job.wait_for("ready, with")


@full
def test_a_memory_binding_is_reproduced(job: Job) -> None:
    job.write("import lib_a; seen['policy'] = open('/proc/self/numa_maps').read(128).split()[1]", lib_a="")
    try:
        syscalls.set_memory_policy("bind:0")
    except OSError as error:
        pytest.skip(f"set_mempolicy is unavailable: {error}")
    try:  # the pool's thread keeps the default policy
        job.park()
        job.pool._spare = job.pool._new_shims(instead_of=wait_until(lambda: job.pool._spare, "shims", timeout=TIMEOUT))
        warm = job.start()
    finally:
        syscalls.set_memory_policy("default")
    assert (warm["preloaded"], warm["policy"]) == (["lib_a"], "bind:0")
