"""Every message that a daemon decodes has exactly one handler."""

from typing import get_args
from unittest.mock import MagicMock

from baftd.daemon.interim.coordinator import ClusterCoordinator
from baftd.daemon.routes import client_routes, node_routes
from baftd.wire.messages import Ping, Pong, Request
from baftd.wire.messages.nodes import NodeRequest


def names(kinds):
    return sorted(kind.__name__ for kind in kinds)


def test_each_message_of_a_client_has_one_route():
    routed = [route.kind for route in client_routes(MagicMock())]
    assert names([*routed, Ping, Pong]) == names(get_args(Request))


def test_each_request_of_a_daemon_has_one_route():
    handlers = MagicMock()
    handlers.context.coordinator.__class__ = ClusterCoordinator
    assert names(route.kind for route in node_routes(handlers)) == names(get_args(NodeRequest))
