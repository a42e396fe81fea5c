"""Make the daemons that are forked after this import lose the first reply to each request, and so send it again."""

import sys

from baftd.coordination.redis_link import RedisLink
from baftd.daemon.job.attempt_end import ACTIONS
from baftd.daemon.runtime.context import DaemonContext

request, evaluate = DaemonContext.ask, RedisLink.evaluate


async def request_twice(self, node, message, *, timeout):
    await request(self, node, message, timeout=timeout)
    reply = await request(self, node, message, timeout=timeout)
    print(f"resent={type(message).__name__}", file=sys.stderr, flush=True)
    return reply


async def evaluate_twice(self, *arguments):
    await evaluate(self, *arguments)
    return await evaluate(self, *arguments)


DaemonContext.ask, RedisLink.evaluate = request_twice, evaluate_twice
ACTIONS["crash"] = ACTIONS["crash"]._replace(deadline=3600.0)  # so that it takes a request to persist a crashed job
