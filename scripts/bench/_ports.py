"""Give the benchmarks the harness's port allocator, whose ports no outgoing connection can take."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))

from scripts.harness.redis_server import free_port

__all__ = ["free_port"]
