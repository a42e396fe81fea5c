"""Overlap snapshots with a compiled step, using the callbacks that MindSpore runs around each kernel launch.

watcher.h    selects the kernels that wait for another stage or write the state
callback.cc  registers that selection with MindSpore
build.py     compiles both for the installed MindSpore, and caches the result
probe.py     checks in a subprocess that the library works
native.py    loads the library
gate.py      opens copy windows and runs the staging barrier for the selected kernels
graphs.py    notifies the checkpointers before a graph is compiled or run
blocking.py  reports what a stage loses without the callback
"""
