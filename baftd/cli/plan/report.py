"""What `baftd plan` found: worked out once, then printed for people or for programs."""

from __future__ import annotations

from dataclasses import asdict
from math import ceil, comb, isinf
from typing import TYPE_CHECKING, Any

from baftd.capacity.plan import Plan, broken_domains, join_words, steps_per_snapshot
from baftd.capacity.rows import share_rows, stages_of
from baftd.cli.common.render import print_table, say
from baftd.cli.plan.rows import (
    merged_saver_rows,
    merged_stage_rows,
)
from baftd.display import format_bytes
from baftd.errors import NoRoom

if TYPE_CHECKING:
    from baftd.checkpoint.redundancy.modes import Offer

__all__ = ["document", "print_plan"]

_SETS_IN_JSON = 1000
_SETS_SHOWN = 3
_FROM = {"parity": "from the parity of its group"}
_COPIES = "from copies on other nodes"
_MEANS = {
    "auto": "other nodes keep copies of each node's shards, without what they hold themselves",
    "replicas": "nodes that hold the same tensors keep copies of what is not the same",
    "peer": "other nodes keep copies of each node's shards, whole",
    "parity": "groups of nodes keep the exclusive or of their shards",
    "none": "no other node keeps anything",
}


# ---------------------------------------------------------------- for people


def print_plan(plan: Plan, ranks: range, rank: int | None, *, bubbles: bool = False) -> None:
    """Print everything: a table of stages, savers and modes, and sentences. bubbles: what fits into them follows."""
    layout = plan.source.layout
    nodes = len(set(plan.nodes))
    say(f"{plan.source.words}, on {nodes} node{'s' * (nodes != 1)}{plan.nodes_are}")
    times = layout.held_bytes / layout.unique_bytes if layout.unique_bytes else 1.0
    say(
        f"{len(layout.tensors)} tensors of {format_bytes(layout.unique_bytes)}; on all ranks together "
        f"{format_bytes(layout.held_bytes)}, {times:.2f} times as much"
    )
    print()
    rows = [[stages, str(count), *rest] for stages, count, *rest in merged_stage_rows(plan.stages)]
    columns = ["stages", "ranks", "a rank holds", "divided among replicas"]
    print_table(columns, rows, right=columns[1:])
    print()
    saved = [[stages, held, str(count), *rest] for stages, held, count, *rest in merged_saver_rows(plan.savers)]
    columns = ["stages", "held by", "savers", "one copy", "each saves"]
    print_table(columns, saved, right=columns[2:])
    print()
    _print_modes(plan)
    print()
    say(f"redundancy: {said_choice(plan)}")
    for line in (_said_windows(plan, bubbles), _said_network(plan), _said_memory(plan), _said_commit(plan)):
        say(line)
    say("when nodes are lost:")
    for sentence in survival_sentences(plan):
        say(f"  {sentence}")
    for note in plan.notes:
        say(f"note: {note}")
    if len(ranks):
        print()
        _print_ranks(plan, ranks)
    if rank is not None:
        print()
        shares = share_rows(layout, plan.offer.assignment, rank)
        say(f"rank {rank} saves {format_bytes(plan.offer.assignment.bytes_of(rank))} in {len(shares)} ranges")
        print_table(
            ["tensor", "range", "size"],
            [[name, where, format_bytes(nbytes)] for name, where, nbytes in shares],
            right=["size"],
        )


def _print_modes(plan: Plan) -> None:
    rows = []
    for offer in plan.choice.offers:
        copies = offer.assignment.bytes_of(offer.assignment.fullest)
        rows.append(
            [
                f"{offer.mode}{' *' if offer.mode == plan.choice.mode else ''}",
                format_bytes(copies),
                _percent(offer.window_fill) if plan.window_bytes is not None else "-",
                format_bytes(offer.network_bytes),
                _percent(offer.network_fill) if plan.network_bytes is not None else "-",
                format_bytes(offer.node_memory),
                "yes" if offer.survives else "no",
                _said_problem(plan, offer),
            ]
        )
    columns = ["mode", "a rank copies", "of windows", "a node sends", "of network", "node memory", "one node lost"]
    print_table([*columns, "but"], rows, right=columns[1:6])


def _print_ranks(plan: Plan, ranks: range) -> None:
    layout = plan.source.layout
    rows = []
    for rank in ranks:
        place = layout.place(rank)
        at = "" if place is None else " ".join(f"{axis}={value}" for axis, value in sorted(place.coordinates.items()))
        stages = "+".join(map(str, stages_of(layout, rank))) or "-"
        held, divided = layout.bytes_of(rank), plan.divided.bytes_of(rank)
        saved = plan.offer.assignment.bytes_of(rank)
        rows.append(
            [
                str(rank),
                plan.nodes[rank],
                stages,
                at or "-",
                format_bytes(held),
                format_bytes(divided),
                format_bytes(saved),
            ]
        )
    columns = ["rank", "node", "stages", "at", "holds", "divided", "saves"]
    print_table(columns, rows, right=["rank", "holds", "divided", "saves"])


def _said_problem(plan: Plan, offer: Offer) -> str:
    """Why a mode will not do; short, since the row has the numbers."""
    if plan.node_memory is not None and offer.node_memory > plan.node_memory:
        return f"{format_bytes(offer.node_memory - plan.node_memory)} of node memory missing"
    return offer.problem


def said_choice(plan: Plan) -> str:
    """The mode, what it does, and why it will not do."""
    offer = plan.offer
    if len(set(plan.nodes)) == 1:
        divided = offer.assignment.mode == "divided"
        saved = "each byte is saved by one rank" if divided else "every rank saves all it holds"
        return f"{offer.mode}: there is only one node, and {saved}"
    return f"{offer.mode}: {_MEANS[offer.mode]}{f'; but {offer.problem}' if offer.problem else ''}"


def _percent(fill: float) -> str:
    return "no window" if isinf(fill) else f"{fill:.0%}"


def _said_windows(plan: Plan, bubbles: bool) -> str:
    assignment = plan.offer.assignment
    most = f"{format_bytes(assignment.bytes_of(assignment.fullest))} a step (rank {assignment.fullest})"
    if plan.window_bytes is None:
        if bubbles:
            return f"windows: a rank must copy up to {most}; what bubbles hold of that is said below"
        return f"windows: a rank must copy up to {most}; whether that fits is not known (--window-bytes)"
    can = f"a rank must copy up to {most} and can copy {format_bytes(plan.window_bytes)}"
    if plan.offer.window_fill <= 1:
        return f"windows: {can}: fits, {plan.offer.window_fill:.0%} full"
    steps = ceil(plan.offer.window_fill)
    return f'windows: {can}: a snapshot takes {steps} steps (interval = "{steps} steps")'


def _said_network(plan: Plan) -> str:
    sent = plan.offer.network_bytes
    if not sent:
        some = any(plan.offer.protection.peers.values())
        return f"network: nothing {'but small states ' if some else ''}is sent to other nodes"
    if plan.network_bytes is None:
        return (
            f"network: a node must send {format_bytes(sent)} for a step; whether it can is not known (--network-bytes)"
        )
    can = f"a node must send {format_bytes(sent)} for a step and can send {format_bytes(plan.network_bytes)}"
    if plan.offer.network_fill <= 1:
        return f"network: {can}: every step fits"
    if isinf(plan.offer.network_fill):
        return f"network: {can}"
    return f"network: {can}: one step of {ceil(plan.offer.network_fill)} reaches other nodes"


def _said_memory(plan: Plan) -> str:
    node = plan.fullest_node()
    need = plan.offer.memory[node]
    parts = " + ".join(f"{what} {format_bytes(nbytes)}" for what, nbytes in need.parts())
    total = f" = {format_bytes(need.total)}" if len(need.parts()) > 1 else ""
    limit = "" if plan.node_memory is None else f" of {format_bytes(plan.node_memory)}"
    return f"memory: {parts}{total}{limit} on the fullest node ({node})"


def _said_commit(plan: Plan) -> str:
    parts = sum(part.kind == "ranges" for part in plan.commit.parts)
    small = len(plan.commit.parts) - parts
    return f"commit plan: {parts} part{'s' * (parts != 1)} for every byte, {small} for the ranks' small states"


def survival_sentences(plan: Plan) -> list[str]:
    """What is left when nodes are lost: first how many of them are survived, then the sets that break a step."""
    survival = plan.offer.survival
    nodes = len(survival.nodes)
    said = []
    whole = [number for number in range(1, plan.lose + 1) if survival.survives_any(number)]
    if whole:
        which = "any one node" if whole[-1] == 1 else f"any {whole[-1]} nodes"
        said.append(f"{which}: whole, {_FROM.get(plan.choice.mode, _COPIES)}")
    left = "the newest durable step remains" if survival.durable else "nothing remains, there is no durable tier"
    if plan.domains:
        broken = len(broken_domains(plan))
        of = len(set(plan.domains.values()))
        said.append(
            f"{broken} of {of} failure domains, each as a whole: lost in memory; {left}"
            if broken
            else f"any one of {of} failure domains: whole, {_FROM.get(plan.choice.mode, _COPIES)}"
        )
    for number in sorted({len(one) for one in survival.breaking if len(one) <= plan.lose}):
        sets = [one for one in survival.breaking if len(one) == number]
        said.append(f"{_said_sets(sets, number, nodes)}: lost in memory; {left}")
    return said


def _said_sets(sets: list[frozenset[str]], number: int, nodes: int) -> str:
    """Sets of `number` nodes in words, the first few by name."""
    together = " together" if number > 1 else ""
    if len(sets) == comb(nodes, number):
        return ("the node" if nodes == 1 else "any one node") if number == 1 else f"any {number} nodes together"
    named = "; ".join(join_words(sorted(one), "and") + together for one in sets[:_SETS_SHOWN])
    rest = len(sets) - _SETS_SHOWN
    other = ("node" if number == 1 else "set") + "s" * (rest > 1)
    return f"{named}; or {rest} other {other}" if rest > 0 else named


# ---------------------------------------------------------------- for programs


def document(plan: Plan, ranks: range, rank: int | None, refusal: NoRoom | None) -> dict[str, Any]:
    """The same as one document. Sizes are bytes; a stage is a list, since a rank may hold several."""
    layout = plan.source.layout
    offer = plan.offer
    needs = {node: {**asdict(memory), "total": memory.total} for node, memory in offer.memory.items()}
    breaking = [sorted(one) for one in offer.survival.breaking if len(one) <= plan.lose]
    found: dict[str, Any] = {
        "source": plan.source.words,
        "world": layout.world,
        "nodes": len(set(plan.nodes)),
        "tensors": len(layout.tensors),
        "layout_digest": layout.digest().hex(),
        "commit_plan": {"parts": len(plan.commit.parts), "digest": plan.commit.digest.hex()},
        "bytes": {"unique": layout.unique_bytes, "held": layout.held_bytes, "saved": offer.assignment.total},
        "stages": [asdict(row) for row in plan.stages],
        "savers": [asdict(row) for row in plan.savers],
        "redundancy": {
            "mode": plan.choice.mode,
            "reason": said_choice(plan),
            "offers": [_offer(plan, one) for one in plan.choice.offers],
        },
        "windows": {
            "bytes": plan.window_bytes,
            "needed": offer.assignment.bytes_of(offer.assignment.fullest),
            "fullest_rank": offer.assignment.fullest,
            "steps": steps_per_snapshot(offer.window_fill) if plan.window_bytes is not None else None,
        },
        "network": {
            "bytes": plan.network_bytes,
            "needed": offer.network_bytes,
            "steps": steps_per_snapshot(offer.network_fill) if plan.network_bytes is not None else None,
        },
        "memory": {
            "limit": plan.node_memory,
            "fullest_node": plan.fullest_node(),
            "fits": refusal is None,
            "missing": 0 if refusal is None else refusal.missing,
            "nodes": needs,
        },
        "survival": {
            "durable": offer.survival.durable,
            "any": {str(count): offer.survival.survives_any(count) for count in range(1, plan.lose + 1)},
            "breaking": breaking[:_SETS_IN_JSON],
            "breaking_small_state": [],  # small states lie where the shards do
            "sets": {"breaking": len(breaking), "breaking_small_state": 0},  # of which the first are listed
            "breaking_domains": broken_domains(plan),
            "sentences": survival_sentences(plan),
        },
    }
    if plan.notes:
        found["notes"] = plan.notes
    if refusal is not None:
        found["refused"] = {"code": refusal.code, "message": refusal.message, "hint": refusal.hint}
    if len(ranks):
        found["ranks"] = [_rank(plan, one) for one in ranks]
    if rank is not None:
        shares = share_rows(layout, offer.assignment, rank)
        found["rank"] = {
            **_rank(plan, rank),
            "shares": [{"tensor": name, "range": where, "bytes": nbytes} for name, where, nbytes in shares],
        }
    return found


def _offer(plan: Plan, offer: Offer) -> dict[str, Any]:
    return {
        "mode": offer.mode,
        "needed": offer.assignment.bytes_of(offer.assignment.fullest),
        "saved": offer.assignment.total,
        "window_fill": _fill(offer.window_fill, plan.window_bytes),
        "network_bytes": offer.network_bytes,
        "network_fill": _fill(offer.network_fill, plan.network_bytes),
        "node_memory": offer.node_memory,
        "survives_one_node": offer.survives,
        "problem": offer.problem,
    }


def _fill(fill: float, limit: int | None) -> float | None:
    """A share of what there is; None: it is not known, or there is nothing to share."""
    return None if limit is None or isinf(fill) else round(fill, 4)


def _rank(plan: Plan, rank: int) -> dict[str, Any]:
    layout = plan.source.layout
    place = layout.place(rank)
    return {
        "rank": rank,
        "node": plan.nodes[rank],
        "stages": list(stages_of(layout, rank)),
        "coordinates": {} if place is None else dict(place.coordinates),
        "holds": layout.bytes_of(rank),
        "divided": plan.divided.bytes_of(rank),
        "saves": plan.offer.assignment.bytes_of(rank),
    }
