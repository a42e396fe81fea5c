"""Heap blocks. Each test has its own process, because a block changes the heap for good."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap

from scripts.harness.daemon import ROOT

PROLOGUE = """
import ctypes, os, resource
import numpy as np
from baftd.system.heap import HeapBlock

MIB = 1 << 20
block = HeapBlock.allocate(120 * MIB)

def resident():
    return int(open("/proc/self/statm").read().split()[1]) * resource.getpagesize()

def is_inside(array):
    return block.address <= array.ctypes.data <= block.address + block.nbytes - array.nbytes
"""


def run(code, **environ):
    command = [sys.executable, "-c", PROLOGUE + textwrap.dedent(code)]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | environ, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


def test_large_allocations_use_a_released_block_without_new_pages():
    before, after, grown = run("""
        block.fill(lambda: False)
        print(is_inside(np.empty(100 * MIB, np.uint8)))
        block.release()
        size = resident()
        array = np.ones(100 * MIB, np.uint8)
        print(is_inside(array), resident() - size)
    """)
    assert (before, after) == ("False", "True")
    assert int(grown) < 20 << 20


def test_the_kernel_takes_back_only_pages_that_were_not_written():
    found = run("""
        block.fill(lambda: False)
        block.release()
        array = np.full(50 * MIB, 7, np.uint8)
        start = -(-block.address // resource.getpagesize()) * resource.getpagesize()
        size = resident()
        ctypes.CDLL(None).madvise(ctypes.c_size_t(start), ctypes.c_size_t(110 * MIB), 21)  # MADV_PAGEOUT
        print(size - resident() > 30 * MIB, is_inside(array), (array == 7).all())
    """)
    assert found == ["True"] * 3


def test_filling_stops_when_asked_and_continues_later():
    stopped, finished = run("""
        size = resident()
        block.fill(iter([False, True]).__next__)
        print((resident() - size) // MIB)
        block.fill(lambda: False)
        print((resident() - size) // MIB)
    """)
    assert 20 < int(stopped) < 40
    assert int(finished) > 100


def test_a_fork_keeps_the_pages_that_its_parent_drops():
    found = run("""
        block.fill(lambda: False)
        size, (wait, go) = resident(), os.pipe()
        if not (child := os.fork()):
            os.read(wait, 1)
            print(resident() > 100 * MIB, flush=True)
            os._exit(0)
        block.drop_pages()
        os.write(go, b"1")
        os.waitpid(child, 0)
        print(size - resident() > 100 * MIB)
        block.fill(lambda: False)
        print(resident() > 100 * MIB)
    """)
    assert found == ["True"] * 3


def test_there_is_no_block_if_large_allocations_never_use_the_heap():
    assert run("print(block)", MALLOC_MMAP_THRESHOLD_="65536") == ["None"]
