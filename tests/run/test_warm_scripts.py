"""Awkward scripts, each of which must see in a warm start what it sees in a cold one."""

from __future__ import annotations

import contextlib
import gc
import subprocess
import sys

import pytest

from tests.support.warm_job import COLD, PARTLY, TIMEOUT, WARM, Job

full = pytest.mark.full


@pytest.fixture
def job(tmp_path):
    with contextlib.closing(Job(tmp_path)) as job:
        yield job


def run_without_baftd(job, python="train.py", **variables):
    """Return what the script sees now, in a plain start."""
    job.stop()
    (job.root / "end").write_text("")
    command = f"exec {sys.executable} {python} <train.py >out 2>err"
    subprocess.run(command, shell=True, cwd=job.root, env=job.environment(**variables), check=True, timeout=TIMEOUT)
    return job.result()


def own_part(result):
    return {key: value for key, value in result.items() if key not in ("pid", "warm")}


def test_a_warm_start_sees_what_a_cold_one_does(job):
    body = """
    import gc, resource, signal, threading, own_model, lib_a
    import lib_lazy
    print("script")
    seen.update(
        argv=sys.argv, path=sys.path, name=__name__, flags=list(sys.flags), input=sys.stdin.read(), umask=os.umask(0),
        environment=dict(os.environ), files=resource.getrlimit(resource.RLIMIT_NOFILE), gc=gc.get_threshold(),
        hangup=signal.getsignal(signal.SIGHUP), blocked=list(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
        descriptors=sorted(os.listdir("/proc/self/fd")), lazy=lib_lazy.VALUE, extra=os.read(7, 6).decode(),
        hooks=[sys.gettrace(), sys.getprofile(), type(os.environ).__name__], frozen=gc.get_freeze_count() > 1000,
        thread=threading.main_thread().native_id == os.getpid(),
        proc=[open(f"/proc/self/{name}").read() for name in ("cmdline", "comm", "oom_score_adj")],
    )
    """
    job.write(
        body, own_model="import lib_a\nlib_a.configure()", lib_lazy="import os; VALUE = os.environ['BY_CALL']",
        lib_a="import os\nos.environ['BY_IMPORT'] = '1'\ndef configure(): os.environ['BY_CALL'] = '2'",
    )  # fmt: skip
    shell, python = "umask 027; ulimit -Sn 333; trap '' HUP; exec 7<train.py", "-O -X dev train.py 'a b' ''"
    cold = job.start(shell, python=python)
    job.wait_for("until train.py:5 uses print")
    assert job.end("1 / 0") == 1
    streams = job.read("out"), job.read("err")
    warm = job.start(shell, python=python)
    assert job.end("1 / 0") == 1
    assert (cold["warm"], warm["warm"]) == (COLD, PARTLY)
    assert [result["environment"].pop("BAFT_RESTART_COUNT") for result in (cold, warm)] == ["0", "1"]
    assert own_part(cold) == own_part(warm)
    assert streams == (job.read("out"), job.read("err"))
    assert (cold["hooks"], cold["frozen"], cold["thread"]) == ([None, None, "_Environ"], False, True)
    assert cold["gc"] == list(gc.get_threshold())


HARMLESS = {
    "a variable is set before an import": "os.environ['SIZE'] = '4'; import lib_a; seen['size'] = lib_a.SIZE",
    "a method is patched": "import json; json.dumps = lambda _: 'x'; import lib_a; seen['text'] = lib_a.TEXT",
    "the port is overwritten": "os.environ['MASTER_PORT'] = '7'; seen['port'] = os.environ['MASTER_PORT']",
    "the path is extended": "import pathlib\nsys.path.append(str(pathlib.Path(__file__).resolve().parent / 'more'))",
    "logging is configured": "import logging\nlogging.basicConfig(level=20)\nlog = logging.getLogger(__name__)",
    "warnings are filtered": "import warnings\nwarnings.filterwarnings('ignore', message='old.*')",
    "an import is optional": "try:\n    import missing\nexcept ImportError:\n    seen['missing'] = True",
    "a lazy module": "from lib_lazy import attribute\nseen['attribute'] = attribute",
    "a library appends to a log": "import lib_log",
    "a library copies the environment": "import lib_copy",
    "definitions": """
        import collections, dataclasses, enum, functools, re, typing
        T, WORD = typing.TypeVar("T"), re.compile(r"\\w+")
        Pair = collections.namedtuple("Pair", "a b")
        class Color(enum.Enum):
            RED = enum.auto()
        @dataclasses.dataclass(frozen=True)
        class Config(typing.Generic[T]):
            sizes: list = dataclasses.field(default_factory=list)
            @functools.lru_cache(None)
            def total(self): ...
        seen["values"] = [Color.RED.value, sorted(map(int, "21")), WORD.findall("a b"), Config().sizes]
    """,
}
LIBRARIES = {
    "lib_a": "import json, os; SIZE, TEXT = os.environ.get('SIZE'), json.dumps(1)",
    "lib_lazy": """
        import os
        def __getattr__(name):
            return os.stat(".").st_ino if name == "attribute" else getattr(None, name)
    """,
    "lib_log": "import logging; logging.getLogger('a').addHandler(logging.FileHandler('log'))",
    "lib_copy": "import os; dict(os.environ)",
}


@pytest.mark.parametrize("name", HARMLESS)
def test_the_prefix_continues_past_harmless_code(job, name):
    job.write(HARMLESS[name], **LIBRARIES)
    job.start(MASTER_PORT="1")
    warm = job.start(MASTER_PORT="2")
    assert warm["warm"] == WARM, job.messages
    assert own_part(warm) == own_part(run_without_baftd(job, MASTER_PORT="2"))


ASKING = {
    "a file is looked for": ("seen['x'] = os.path.exists('marker')", "train.py:4 calls exists"),
    "a file is read": ("import glob\nseen['x'] = glob.glob('mark*')", "train.py:5 calls"),
    "the restart count is read": ("seen['x'] = os.getenv('BAFT_RESTART_COUNT')", "reads BAFT_RESTART_COUNT"),
    "the environment is copied": ("seen['x'] = os.environ.copy()['BAFT_RESTART_COUNT']", "reads all environment"),
    "a library reads the count": ("import lib_count; seen['x'] = lib_count.COUNT", "importing lib_count reads"),
    "the clock is read": ("import time\nnow = time.time()\nseen['x'] = now > AGE()", "train.py:5 uses time.time"),
    "the date is read": ("from datetime import datetime as d\nt = d.now()\nseen['x'] = t.timestamp() > AGE()", "d.now"),
    "a native class reads": ("import io\nseen['x'] = io.FileIO('count').read().decode()", "uses io.FileIO"),
    "it is imported in the same line": ("import _io as x; seen['x'] = x.FileIO('count').read().decode()", "uses x"),
    "a native function is mapped": ("seen['x'] = list(map(os.access, ['marker'], [0]))", "uses os.access"),
    "a partial hides the call": ("import lib_partial\nseen['x'] = lib_partial.exists()", "uses lib_partial.exists"),
    "standard input is iterated": ("for line in sys.stdin: seen['x'] = line", "uses sys.stdin"),
    "an own module reads a file": ("import own_config; seen['x'] = own_config.COUNT", "own_config.py:1 uses open"),
    "a library imports it": ("import lib_plugins, own_config; seen['x'] = own_config.COUNT", "own_config.py:1"),
    "a log is opened under a lock": ("import logging\nlogging.basicConfig(filename='log')", "calls basicConfig"),
    "a thread starts under a lock": (
        "from concurrent.futures import ThreadPoolExecutor\nseen['x'] = ThreadPoolExecutor().submit(int).result()",
        "train.py:5 ",
    ),
    "a generator is seeded": ("import random\nrandom.seed(1); seen['x'] = random.random()", "train.py:5 "),
    "the script computes": ("seen['x'] = sum(i * i for i in range(10**6))", "computes at length"),
    "a profiler starts": ("import cProfile\np = cProfile.Profile(); p.enable(); len(''); p.disable()\n"
                          "seen['x'] = len(p.getstats())", "uses cProfile.Profile"),
}  # fmt: skip


@pytest.mark.parametrize("name", ASKING)
def test_the_prefix_ends_before_the_script_asks_the_system(job, name):
    body, reason = ASKING[name]
    job.write(
        f"AGE = lambda: os.path.getmtime('count')\n{body}", own_config="COUNT = open('count').read()",
        lib_count="import os; COUNT = os.getenv('BAFT_RESTART_COUNT')", lib_plugins="import own_config",
        lib_partial="import functools, os; exists = functools.partial(os.access, 'marker', 0)",
    )  # fmt: skip
    job.start("echo 1 >count")
    job.wait_for(reason)
    warm = job.start("echo 2 >count; touch marker; sleep 0.02")
    assert warm["warm"] == PARTLY
    assert own_part(warm) == own_part(run_without_baftd(job))


UNSAFE_TO_FORK = {
    "has opened /dev/zero": "device = open('/dev/zero')",
    "has opened ": "import fcntl; log = open('log', 'a'); fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)",
    "has started a thread": "from threading import *; Thread(target=Event().wait, daemon=True).start()",
    "has started a thread.": "from ctypes import *; c = CDLL(None); c.pthread_create(byref(c_long()), 0, c.pause, 0)",
    "has shared memory": "import mmap; shared = mmap.mmap(-1, 4096)",
    "keeps a temporary file": "import tempfile; kept = tempfile.TemporaryDirectory()",
    "has started a process": "import subprocess; child = subprocess.Popen(['sleep', '600'])",
    "has set a timer": "import signal; signal.alarm(600)",
    "has replaced a standard stream": "import os; os.dup2(1, 2)",
    "has used the generator of numpy.random": "import numpy.random; DRAWN = numpy.random.rand()",
    "has started a debugger or a profiler": "import sys; sys.settrace(lambda *_: None)",
}


@pytest.mark.parametrize("reason", UNSAFE_TO_FORK)
def test_a_process_is_not_copied_after_an_import_that_a_copy_would_lose(job, reason):
    body = "import lib_a\nseen.update(importer=lib_a.PID, is_traced=sys.gettrace() is not None)"
    job.write(body, lib_a=f"{UNSAFE_TO_FORK[reason]}\nimport os; PID = os.getpid()")
    variables = {"TMPDIR": str(job.root), "PYTHONWARNINGS": "error::DeprecationWarning"}
    cold = job.start(**variables)
    job.wait_for(reason)
    warm = job.start(**variables)
    assert (warm["warm"], warm["importer"]) == (PARTLY, warm["pid"])
    assert cold["is_traced"] == warm["is_traced"] == ("debugger" in reason)


def test_a_slow_import_of_numpy_does_not_hide_the_real_obstacle(job):
    """For a moment, OpenBLAS has threads that a copy could not start again."""
    slow_numpy = """
    import sys, time
    sys.addaudithook(lambda event, args: event == "import" and args[0].endswith("_umath") and time.sleep(0.5))
    import numpy.random
    DRAWN = numpy.random.rand()
    """
    job.write("import lib_a", lib_a=slow_numpy)
    job.start(OPENBLAS_NUM_THREADS="2")
    job.wait_for("has used the generator of numpy.random")


@pytest.mark.parametrize(("library", "distinct"), [("random.random()", 3), ("random.seed(1); random.random()", 1)])
def test_forks_draw_the_same_numbers_only_if_an_import_has_seeded_them(job, library, distinct):
    job.write("import lib_a, random, lib_last\nseen['drawn'] = random.random()", lib_a=f"import random; {library}")
    results = [job.start() for _ in range(3)]
    assert [result["warm"] for result in results] == [COLD, WARM, WARM]
    assert len({result["drawn"] for result in results}) == distinct


@pytest.mark.slow
def test_numpy_and_torch_draw_anew_and_keep_their_threads(job):
    body = """
    import numpy.random, torch, lib_last
    seen["threads"] = len(os.listdir("/proc/self/task"))
    seen["drawn"] = [numpy.random.rand(), torch.rand(4).tolist()]
    """
    job.write(body)
    results = [job.start(OPENBLAS_NUM_THREADS="2") for _ in range(3)]
    assert [result["warm"] for result in results] == [COLD, WARM, WARM]
    assert [len({str(result["drawn"][index]) for result in results}) for index in range(2)] == [3, 3]
    assert {result["threads"] for result in results} == {run_without_baftd(job, OPENBLAS_NUM_THREADS="2")["threads"]}


@pytest.mark.parametrize("prefix", ["exec", "exec setsid"])
@pytest.mark.parametrize("call", ["setsid", "setpgrp"])
def test_a_warm_process_leads_a_session_only_if_a_cold_one_does(job, prefix, call):
    job.write(f"""
    import lib_last
    seen["leads"] = [os.getsid(0) == os.getpid(), os.getpgrp() == os.getpid()]
    try:
        os.{call}()
    except PermissionError:
        seen["is_refused"] = True
    """)
    cold, warm = job.start(prefix=prefix), job.start(prefix=prefix)
    assert (warm["warm"], own_part(warm)) == (WARM, own_part(cold))


def test_warnings_and_tracebacks_of_imports_are_those_of_a_plain_start(job):
    body = """
    import lib_old, traceback
    try:
        import lib_outer
    except ZeroDivisionError:
        traceback.print_exc()
    """
    old = "import warnings; warnings.warn('old', DeprecationWarning, stacklevel=2)"
    job.write(body, lib_old=old, lib_outer="import lib_broken", lib_broken="1 / 0")
    job.start()
    assert job.end("") == 0
    printed = job.read("err")
    run_without_baftd(job)
    assert printed == job.read("err")
    assert "train.py:3: DeprecationWarning: old" in printed


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"shell": "echo >>site-packages/lib_a.py"}, "site-packages/lib_a.py has changed"),
        ({"shell": "echo >>train.py"}, "train.py has changed"),
        ({"shell": "echo >>own_a.py"}, "own_a.py has changed"),
        ({"shell": "mkdir site-packages/new-1.dist-info"}, "new-1.dist-info was added or removed"),
        ({"shell": "touch lib_a.py"}, "lib_a.py was added or removed"),
        ({"shell": "mkdir late; touch late/__init__.py"}, "late was added or removed"),
        ({"shell": "ln -sfn site-packages link"}, "link has changed"),
        ({"shell": "mv log log.1"}, "log has been replaced"),
        ({"OMP_NUM_THREADS": "3"}, "differs from the last start in OMP_NUM_THREADS"),
        ({"RANK": "1", "BAFT_NODE_RANK": "1"}, "RANK has changed, and an import has read it"),
        ({"python": "train.py --lr=2"}, "command line"),
        ({"shell": "ulimit -Sn 222"}, "resource limits"),
        ({"shell": "exec 7<train.py"}, "inherited files"),
    ],
)
def test_a_difference_makes_the_start_cold(job, change, reason):
    library = "import os; os.getenv('RANK'); log = open('log', 'a')"
    job.write("import lib_a, own_a", own_a="import os; os.path.realpath('link')", lib_a=library)
    job.start(BAFT_NODE_RANK="0")
    assert job.start(**{"BAFT_NODE_RANK": "0", **change})["warm"] == COLD
    job.wait_for("train.py starts cold, because ")
    job.wait_for(reason)


def test_the_files_that_a_training_writes_keep_the_start_warm(job):
    job.write()
    job.start()
    assert job.start("mkdir wandb checkpoints; touch train.log config.json; echo >>unused.txt")["warm"] == WARM


LOCAL = {"direct_url.json": '{"dir_info": {}, "url": "file:///src"}'}
CONSOLE_SCRIPT = {"entry_points.txt": "[console_scripts]\ntrain = project\n"}


@pytest.mark.parametrize(
    ("metadata", "python"),
    [(LOCAL, "train.py"), ({}, "-m project"), (CONSOLE_SCRIPT, "bin/train")],
)
def test_an_installed_project_counts_as_own_code(job, metadata, python):
    job.write("import project; seen['count'] = project.COUNT")
    mains = dict.fromkeys(["project/__main__.py", "../bin/train"], job.read("train.py"))
    job.install("project", {"project/__init__.py": "import lib_first\nCOUNT = open('count').read()", **mains}, metadata)
    job.start("echo 1 >count", python=python)
    warm = job.start("echo 2 >count", python=python)
    assert (warm["warm"], warm["count"]) == (PARTLY, "2\n")


@pytest.mark.parametrize("tool", ["cProfile -o profile", "trace --count -C counts"])
def test_a_profiler_in_the_process_sees_each_attempt_whole(job, tool):
    job.write()
    assert [job.start(python=f"-m {tool} train.py")["warm"] for _ in range(2)] == [COLD, COLD]


@full
def test_a_debugger_stops_at_a_breakpoint(job):
    job.write("import lib_last\nbreakpoint()")
    (job.root / "commands").write_text("!seen['line'] = 1\ncontinue\n")
    command = ["sh", "-c", f"cd {job.root}; exec {sys.executable} train.py <commands >out 2>err"]
    for expected in (COLD, WARM):
        job.begin(command, {})
        result = job.result()
        assert (result["warm"], result["line"]) == (expected, 1)
