"""Test which node is asked for a store."""

from types import SimpleNamespace

from baftd.checkpoint.model.membership import NodeInfo, NodeLease
from baftd.daemon.runtime.stores import group_by_store, nodes_by_store


def lease(name, store, *, alive=True, stopped=False):
    return NodeLease(NodeInfo(name, "0", store=store), alive=alive, silent=0.0, stopped=stopped)


def test_this_node_is_asked_first_and_a_stopped_one_last():
    leases = [lease("a", "rack1", stopped=True), lease("b", "rack1"), lease("c", "rack2"), lease("own", "rack2")]
    assert group_by_store("own", leases) == {"rack1": ["b", "a"], "rack2": ["own", "c"]}


def test_every_running_node_whose_store_is_unknown_is_asked():
    leases = [lease("a", ""), lease("b", ""), lease("lost", "", alive=False), lease("c", "x"), lease("own", "x")]
    assert nodes_by_store(SimpleNamespace(node="own"), leases) == [["own", "c"], ["a"], ["b"]]
