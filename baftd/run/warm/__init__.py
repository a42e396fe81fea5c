"""Warm restarts: run the next attempt in forks of the first one, from a moment after its imports.

Every Python process of the command asks the pool at startup, in `sitecustomize`. The first time, it starts cold, and
leaves a *template*: a sleeping copy of itself from before its own code has asked the system for anything. In the next
attempt, the new process hands its files to a fork of that template, the *worker*. It remains as a *stand-in*, which
forwards signals and mirrors the exit status, so launchers need no change.

    baftd run -> shims of this attempt    -> stand-in
              -> shims of the cold attempt -> template, worker

A spare has no first attempt, so it *rehearses*: it runs the command alone, and each rank exits where its prefix ends.

A worker differs from a cold process in a few ways. It has the template's hash seed, and does not repeat the warnings of
its imports. Its parent is not the launcher, and it cannot open `/dev/tty`. SIGSTOP to the stand-in does not stop it,
and a shell's `time` does not count its CPU time. `ps` lists it with the script's command line, and that is the PID for
tools such as `py-spy`. Processes that `mpirun`, a profiler, a debugger or `torch.multiprocessing.spawn` starts are
always cold.

The code that runs in the command's interpreter is in `baftd.bootstrap`, starting with `_baftd_prefix`.
"""
