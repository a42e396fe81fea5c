"""Checks of peer replication for `baftd doctor`: whether it is possible, and whether it works."""

from __future__ import annotations

import socket
from typing import Literal

from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS
from baftd.cli.doctor.finding import Finding
from baftd.inspection.health import node_loss_issue
from baftd.settings.addresses import is_loopback, parse_address
from baftd.system.interfaces import list_interfaces
from baftd.text.display import format_bytes, pluralize
from baftd.wire.messages import JobStatus, StatusReply

__all__ = ["check_network", "check_replication"]

_FINDING_NAME = "copies on other nodes"


def check_network(status: StatusReply, bulk_listen: str) -> list[Finding]:
    """Report the interface that carries this node's shards. Warn about a faster one unless it was chosen."""
    name, address = "replication network", next((node.bulk for node in status.nodes if node.name == status.node), "")
    if not address:
        return []
    host, port = parse_address(address)
    try:
        interfaces = [one for one in list_interfaces() if one.addresses]
        hosts = {found[4][0] for found in socket.getaddrinfo(host, None)}
    except OSError as error:
        return [Finding(name, "ok", f"{address}, whose interface is unknown: {error.strerror}")]
    used = next((one for one in interfaces if hosts.intersection(map(str, one.addresses))), None)
    if used is None:  # the daemon is in another network namespace
        return [Finding(name, "ok", f"{address}, whose interface is not visible to this command")]
    text = f"{used.name} ({address}), " + (f"{used.mbit / 1000:g} Gb/s" if used.mbit else "link speed unknown")
    fastest = interfaces[0]
    if fastest.mbit > used.mbit and not is_loopback(host):
        text += f"; {fastest.name} has {fastest.mbit / 1000:g} Gb/s"
        if used.mbit and bulk_listen.startswith(("auto", "0.0.0.0:", "[::]:")):
            value = f"{fastest.name}:{port if bulk_listen == 'auto' else parse_address(bulk_listen)[1]}"
            advice = f'If all nodes are on that network, set bulk_listen = "{value}" and restart the daemons.'
            return [Finding(name, "warn", text, advice)]
    return [Finding(name, "ok", text)]


def check_replication(status: StatusReply, *, enabled: bool) -> list[Finding]:
    """Check replication, given the reply to a status request with `look=True`.

    Return no findings for a single-node daemon. `enabled` is whether the settings ask for replicas.
    """
    if not status.nodes:
        return []
    if not enabled:
        advice = (
            "Set redundancy to auto, unless other nodes hold the same tensors or it is acceptable for a node "
            "failure to lose every step since the newest durable one."
        )
        return [Finding(_FINDING_NAME, "warn", 'tensors are not replicated: redundancy = "none"', advice)]
    alive = [node for node in status.nodes if node.alive]
    others = [node for node in alive if node.name != status.node]
    if not others:
        advice = "Run `baftd start` on other nodes, with the same `redis` setting."
        return [Finding(_FINDING_NAME, "warn", "no other node is available", advice)]
    advice = (
        "Run `baftd status` on each node that failed this check. If its daemon is running, check that the `allowed` "
        "file on every node lists the keys of all nodes, and that TCP ports 7411 and 7412 are open between them; see "
        "`keys_dir`, `listen` and `bulk_listen`."
    )
    problems = [f"{node.name}: {node.problem}" for node in others if node.problem]
    # The advice covers all failed nodes, so only the first finding carries it.
    findings = [Finding(_FINDING_NAME, "fail", text, "" if index else advice) for index, text in enumerate(problems)]
    domains = {node.domain for node in alive}
    if len(domains) == 1 and domains != {""}:
        text = f"all nodes are in failure domain {domains.pop()}: if it fails, the replicas are lost too"
        findings.append(Finding(_FINDING_NAME, "warn", text, "Add nodes in another domain, or use a durable tier."))
    unreachable = [node.name for node in status.nodes if not (node.alive or node.retired)]
    free_bytes = {node.name: node.free for node in others if node.free is not None}
    for job in status.jobs:
        if job.node_loss is None or (issue := node_loss_issue(status, job)) is None:
            continue
        if issue.severity != "note":
            next_step = f"Fix the cause, and follow it with `baftd status --job {job.job} --watch`."
            if job.node_loss.gone and unreachable:
                next_step = (
                    f"Run `baftd start` on {', '.join(unreachable[:4])}: the job continues if its ranks are still "
                    "alive. Otherwise, restart the job."
                )
            elif job.node_loss.gone:
                next_step = "Restart the job to create new replicas."
            state: Literal["warn", "fail"] = "fail" if issue.severity == "degraded" else "warn"
            findings.append(Finding(_FINDING_NAME, state, f"job {job.job}: {issue}", next_step))
        elif not job.copies_on and free_bytes and max(free_bytes.values()) < (need := _replica_bytes(job)):
            freest = max(free_bytes, key=lambda node: free_bytes[node])
            text = (
                f"job {job.job} may need {format_bytes(need)} on another node, but the most free memory is "
                f"{format_bytes(free_bytes[freest])}, on {freest}"
            )
            findings.append(
                Finding(_FINDING_NAME, "warn", text, "Free memory on that node; `baftd plan` shows how much.")
            )
    if not findings:
        free_note = f", {format_bytes(min(free_bytes.values()))} or more free on each" if free_bytes else ""
        findings.append(
            Finding(_FINDING_NAME, "ok", f"can be stored on {pluralize(len(others), 'other node')}{free_note}")
        )
    return findings


def _replica_bytes(job: JobStatus) -> int:
    """Return the bytes needed to replicate all of this node's shards on a node that shares no tensors with it."""
    slots = max((len(client.slots) for client in job.clients), default=0)
    return NUM_BUFFERS * job.slot_bytes // max(1, slots)
