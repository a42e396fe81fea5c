"""Render a capacity plan as text or as JSON."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import asdict
from itertools import groupby
from math import ceil, comb, isinf
from typing import TYPE_CHECKING, Any

from baftd.cli.common.render import print_line, print_table
from baftd.errors import NoRoom
from baftd.storage.base.retention import Limits
from baftd.text.display import format_bytes, pluralize
from baftd.tools.plan.plan import CapacityPlan, broken_domains, join_words, steps_per_snapshot
from baftd.tools.plan.reshard import ReshardEstimate
from baftd.tools.plan.rows import SaverRow, StageRow, share_rows, stages_of

if TYPE_CHECKING:
    from baftd.tools.plan.modes import ModeEstimate

__all__ = ["plan_document", "print_plan", "print_restore", "restore_document"]

_MAX_LISTED_TENSORS = 3
_MAX_SETS_IN_JSON = 1000
_MAX_SETS_IN_TEXT = 3
_RECOVERY_SOURCE = {"parity": "from the parity of its group"}
_DEFAULT_RECOVERY_SOURCE = "from replicas on other nodes"
_MODE_DESCRIPTIONS = {
    "auto": "other nodes store replicas of each node's shards, except for the tensors that they hold themselves",
    "replicas": "nodes that hold the same tensors store replicas of the rest",
    "peer": "other nodes store full replicas of each node's shards",
    "parity": "each group of nodes stores the XOR of its shards",
    "none": "nothing is stored on other nodes",
}


# ---------------------------------------------------------------- text output


def print_plan(plan: CapacityPlan, ranks: range, rank: int | None, *, bubbles: bool = False) -> None:
    """Print the tables of stages, savers and modes, and a summary. `bubbles` is True if bubble estimates follow."""
    layout = plan.source.layout
    nodes = len(set(plan.nodes))
    print_line(f"{plan.source.description}, on {pluralize(nodes, 'node')}{plan.nodes_note}")
    times = layout.held_bytes / layout.unique_bytes if layout.unique_bytes else 1.0
    print_line(
        f"{len(layout.tensors)} tensors, {format_bytes(layout.unique_bytes)} unique; "
        f"{format_bytes(layout.held_bytes)} on all ranks together ({times:.2f}x)"
    )
    print()
    rows = [[stages, str(count), *rest] for stages, count, *rest in _merged_stage_rows(plan.stages)]
    columns = ["stages", "ranks", "state per rank", "after deduplication"]
    print_table(columns, rows, right=columns[1:])
    print()
    saved = [[stages, held, str(count), *rest] for stages, held, count, *rest in _merged_saver_rows(plan.savers)]
    columns = ["stages", "held by", "savers", "unique size", "saved per rank"]
    print_table(columns, saved, right=columns[2:])
    print()
    _print_modes(plan)
    print()
    print_line(f"redundancy: {_format_choice(plan)}")
    for line in (_format_windows(plan, bubbles), _format_network(plan), *_memory_lines(plan), _format_commit(plan)):
        print_line(line)
    if plan.offer.tolerance.durable:
        print_line(_format_durable_space(plan))
    print_line("node failures:")
    for sentence in survival_sentences(plan):
        print_line(f"  {sentence}")
    if warning := _replica_warning(plan):
        print_line(f"warning: {warning}")
    for note in plan.notes:
        print_line(f"note: {note}")
    if len(ranks):
        print()
        _print_ranks(plan, ranks)
    if rank is not None:
        print()
        shares = share_rows(layout, plan.offer.assignment, rank)
        print_line(f"rank {rank} saves {format_bytes(plan.offer.assignment.bytes_of(rank))} in {len(shares)} ranges")
        print_table(
            ["tensor", "range", "size"],
            [[name, where, format_bytes(nbytes)] for name, where, nbytes in shares],
            right=["size"],
        )


def _merged_stage_rows(rows: Sequence[StageRow]) -> list[tuple[str, int, str, str]]:
    """Return (stages, ranks, held, deduplicated) cells. Adjacent rows with the same text are merged."""

    def cells(row: StageRow) -> tuple[object, ...]:
        return len(row.stages), row.ranks, str(row.held), str(row.divided)

    merged = []
    for _, group in groupby(rows, cells):
        similar = list(group)
        first = similar[0]
        ranks = sum(row.ranks for row in similar)
        stages = _format_stage_sets([row.stages for row in similar])
        merged.append((stages, ranks, str(first.held), str(first.divided)))
    return merged


def _merged_saver_rows(rows: Iterable[SaverRow]) -> list[tuple[str, str, int, str, str]]:
    """Return (stages, held by, ranks, unique size, saved per rank) cells. Rows with the same text are merged."""
    groups: dict[tuple[int, tuple[str, ...], int, int, str, str], list[SaverRow]] = {}
    for row in rows:
        key = len(row.stages), row.axes, row.holders, row.ranks, format_bytes(row.copy), str(row.each)
        groups.setdefault(key, []).append(row)
    merged = []
    ordered = sorted(groups.items(), key=lambda item: (item[0][2], item[0][1], item[1][0].stages))
    for (count, axes, holders, ranks, _, each), similar in ordered:
        if count == 1:
            stages = _format_stage_sets([row.stages[0] for row in similar])
        else:
            stages = "; ".join(" and ".join("+".join(map(str, one)) or "-" for one in row.stages) for row in similar)
        along = f" along {' x '.join(axes)}" if axes else ""
        held = "one rank" if holders == 1 else f"{holders} ranks{along}"
        merged.append((stages, held, ranks * len(similar), format_bytes(sum(row.copy for row in similar)), each))
    return merged


def _format_stage_sets(sets: Sequence[tuple[int, ...]]) -> str:
    """Format the stages of several ranks: "1-14" if each has one stage, else "0+4, 1+5"."""
    if all(len(one) == 1 for one in sets):
        return _format_runs([one[0] for one in sets])
    return ", ".join("+".join(map(str, one)) for one in sets) if any(sets) else "-"


def _format_runs(listed: Sequence[int]) -> str:
    """Format numbers with runs collapsed: "0, 2-5"."""
    runs: list[list[int]] = []
    for number in sorted(listed):
        if runs and number == runs[-1][-1] + 1:
            runs[-1].append(number)
        else:
            runs.append([number])
    return ", ".join(str(run[0]) if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs) or "-"


def _format_durable_space(plan: CapacityPlan) -> str:
    size, limits = plan.offer.assignment.total, Limits.of(None)
    least, full = format_bytes(size * limits.min_space), format_bytes(size * limits.full_space)
    return (
        f"durable tier: {format_bytes(size)} per checkpoint; by default at least {least}, and {full} to roll back a day"
    )


def _print_modes(plan: CapacityPlan) -> None:
    rows = []
    for offer in plan.choice.estimates:
        copies = offer.assignment.bytes_of(offer.assignment.most_loaded_rank)
        rows.append(
            [
                f"{offer.mode}{' *' if offer.mode == plan.choice.mode else ''}",
                format_bytes(copies),
                _format_fill(offer.window_fill) if plan.window_bytes is not None else "-",
                format_bytes(offer.network_bytes),
                _format_fill(offer.network_fill) if plan.network_bytes is not None else "-",
                format_bytes(max(usage.steady for usage in offer.memory.values())),
                format_bytes(offer.node_memory),
                "yes" if offer.survives_one_failure else "no",
                _format_problem(plan, offer),
            ]
        )
    columns = [
        "mode",
        "copy per rank",
        "of windows",
        "sent per node",
        "of network",
        "steady memory",
        "peak memory",
        "survives node loss",
    ]
    print_table([*columns, "problem"], rows, right=columns[1:7])


def _print_ranks(plan: CapacityPlan, ranks: range) -> None:
    layout = plan.source.layout
    rows = []
    for rank in ranks:
        place = layout.place(rank)
        at = "" if place is None else " ".join(f"{axis}={value}" for axis, value in sorted(place.coordinates.items()))
        stages = "+".join(map(str, stages_of(layout, rank))) or "-"
        held, divided = layout.bytes_of(rank), plan.deduplicated.bytes_of(rank)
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
    columns = ["rank", "node", "stages", "coordinates", "holds", "deduplicated", "saves"]
    print_table(columns, rows, right=["rank", "holds", "deduplicated", "saves"])


def _format_problem(plan: CapacityPlan, offer: ModeEstimate) -> str:
    """Return briefly why a mode is unsuitable. The table row already has the numbers."""
    if plan.node_memory is not None and offer.node_memory > plan.node_memory:
        return f"{format_bytes(offer.node_memory - plan.node_memory)} of node memory missing"
    return offer.problem


def _format_choice(plan: CapacityPlan) -> str:
    """Describe the chosen mode and its problem, if it has one."""
    offer = plan.offer
    if len(set(plan.nodes)) == 1:
        divided = offer.assignment.mode == "divided"
        saved = "each byte is saved by one rank" if divided else "every rank saves all it holds"
        return f"{offer.mode}: there is only one node, and {saved}"
    return f"{offer.mode}: {_MODE_DESCRIPTIONS[offer.mode]}{f'; but {offer.problem}' if offer.problem else ''}"


def _format_fill(fill: float) -> str:
    return "no window" if isinf(fill) else f"{fill:.0%}"


def _format_windows(plan: CapacityPlan, bubbles: bool) -> str:
    assignment = plan.offer.assignment
    needed = (
        f"{format_bytes(assignment.bytes_of(assignment.most_loaded_rank))} "
        f"per step (rank {assignment.most_loaded_rank})"
    )
    if plan.window_bytes is None:
        if bubbles:
            return f"windows: a rank must copy up to {needed}; see below for how much fits into bubbles"
        return f"windows: a rank must copy up to {needed}; pass --window-bytes to check that it fits"
    comparison = f"a rank must copy up to {needed} and can copy {format_bytes(plan.window_bytes)}"
    if plan.offer.window_fill <= 1:
        return f"windows: {comparison}: fits, {plan.offer.window_fill:.0%} full"
    steps = ceil(plan.offer.window_fill)
    return f'windows: {comparison}: a snapshot takes {steps} steps (interval = "{steps} steps")'


def _format_network(plan: CapacityPlan) -> str:
    sent = plan.offer.network_bytes
    if not sent:
        has_peers = any(plan.offer.replica_plan.peers.values())
        return f"network: nothing {'but auxiliary state ' if has_peers else ''}is sent to other nodes"
    if plan.network_bytes is None:
        return f"network: a node must send {format_bytes(sent)} per step; pass --network-bytes to check that it fits"
    comparison = f"a node must send {format_bytes(sent)} per step and can send {format_bytes(plan.network_bytes)}"
    if plan.offer.network_fill <= 1:
        return f"network: {comparison}: every step fits"
    if isinf(plan.offer.network_fill):
        return f"network: {comparison}"
    return f"network: {comparison}: one step in {ceil(plan.offer.network_fill)} is replicated"


def _memory_lines(plan: CapacityPlan) -> list[str]:
    """Describe the fullest node's memory, and how the job adapts to the limit."""
    offer, node = plan.offer, plan.fullest_node()
    need = offer.memory[node]
    parts = " + ".join(f"{what} {format_bytes(nbytes)}" for what, nbytes in need.parts())
    total = f" = {format_bytes(need.total)}" if len(need.parts()) > 1 else ""
    limit = "" if plan.node_memory is None else f" of {format_bytes(plan.node_memory)}"
    lines = [f"memory: {parts}{total}{limit} on the fullest node ({node})"]
    layout = plan.source.layout
    state = sum(layout.bytes_of(rank) for rank, name in enumerate(plan.nodes) if name == node)
    if state:
        steady = f"; {format_bytes(need.steady)} in steady state" if need.steady < need.total else ""
        lines.append(f"  the peak is {need.total / state:.1f}x the {format_bytes(state)} that its ranks hold{steady}")
    if offer.assignment.mode == "node":
        count, nodes = len(offer.deduplicating), len(offer.memory)
        lines.append(f"  {count} of {nodes} nodes save the tensors that several of their ranks hold only once")
    if offer.spread_memory and plan.domains and broken_domains(plan):
        needed = format_bytes(offer.spread_memory, rounding="up")
        lines.append(f"  covering the loss of a failure domain does not fit: it needs {needed} per node")
    fewest = min(usage.slots_per_rank for usage in offer.memory.values() if usage.slots)
    if fewest < offer.slots.peak and plan.can_save:
        holder = "a durable write" if len(offer.memory) == 1 or offer.falls_back else "a replication or a durable write"
        lines.append(
            f"  {fewest} of {offer.slots.peak} slots per rank fit: snapshots are skipped while {holder} holds a slot"
        )
    optional = plan.source.optional_memory
    has_optional_slots = need.slots_per_rank > offer.slots.minimum
    is_daemons_limit = plan.node_memory == plan.source.available_memory
    if has_optional_slots and is_daemons_limit and optional is not None and optional < need.total:
        lines.append(
            f"  the trainers' peaks leave {format_bytes(optional)}: the daemon adds no optional slot beyond that"
        )
    return lines


def _replica_warning(plan: CapacityPlan) -> str:
    """Describe what the job gives up because replicas do not fit, or return "" if they do."""
    offer = plan.offer
    if not offer.replica_memory:
        return ""
    size = format_bytes(offer.replica_memory, rounding="up")
    advice = f"Give /dev/shm and memory_limit at least {size} per node."
    if not plan.can_save:
        return f"surviving the loss of a node takes more memory than the slots alone. {advice}"
    if not offer.falls_back:
        return f"fewer replicas fit than --copies asks for. {advice}"
    modes = [other for other in plan.choice.estimates if other.survives_one_failure and not other.problem]
    if modes:
        advice += f" Or use --redundancy {modes[0].mode}, which fits."
    loss = "all training since the last durable checkpoint" if offer.tolerance.durable else "all training"
    return f"{offer.problem}, so snapshots stay on their nodes, and losing one costs {loss}. {advice}"


def _format_commit(plan: CapacityPlan) -> str:
    parts, aux_parts = plan.commit.range_parts, plan.commit.aux_parts
    return f"commit plan: {pluralize(parts, 'part')} for the tensors, {aux_parts} for the ranks' auxiliary state"


def survival_sentences(plan: CapacityPlan) -> list[str]:
    """Describe node failures: first how many are survivable, then the sets of nodes that lose the in-memory step."""
    survival = plan.offer.tolerance
    nodes = len(survival.nodes)
    lines = []
    survivable = [number for number in range(1, plan.max_lost_nodes + 1) if survival.survives_any(number)]
    if survivable:
        which = "any one node" if survivable[-1] == 1 else f"any {survivable[-1]} nodes"
        lines.append(f"{which}: recoverable {_RECOVERY_SOURCE.get(plan.choice.mode, _DEFAULT_RECOVERY_SOURCE)}")
    fallback = (
        "the newest durable step remains" if survival.durable else "nothing remains, because there is no durable tier"
    )
    if plan.domains:
        broken = len(broken_domains(plan))
        total = len(set(plan.domains.values()))
        lines.append(
            f"{broken} of {total} failure domains: in-memory checkpoint lost; {fallback}"
            if broken
            else f"any one of {total} failure domains: recoverable "
            f"{_RECOVERY_SOURCE.get(plan.choice.mode, _DEFAULT_RECOVERY_SOURCE)}"
        )
    for number in sorted({len(one) for one in survival.fatal_sets if len(one) <= plan.max_lost_nodes}):
        sets = [one for one in survival.fatal_sets if len(one) == number]
        lines.append(f"{_format_node_sets(sets, number, nodes)}: in-memory checkpoint lost; {fallback}")
    return lines


def _format_node_sets(sets: list[frozenset[str]], number: int, nodes: int) -> str:
    """Describe sets of `number` nodes, naming the first few."""
    together = " together" if number > 1 else ""
    if len(sets) == comb(nodes, number):
        return ("the node" if nodes == 1 else "any one node") if number == 1 else f"any {number} nodes together"
    named = "; ".join(join_words(sorted(one), "and") + together for one in sets[:_MAX_SETS_IN_TEXT])
    rest = len(sets) - _MAX_SETS_IN_TEXT
    other = ("node" if number == 1 else "set") + "s" * (rest > 1)
    return f"{named}; or {rest} other {other}" if rest > 0 else named


def print_restore(restore: ReshardEstimate) -> None:
    """Print the result of `--onto FILE`: the reads of a restore onto a different layout."""
    count = f"{restore.sources.least}-{restore.sources.most}"
    if restore.sources.least == restore.sources.most:
        count = str(restore.sources.most)
    shards = f"{count} shard{'s' * (restore.sources.most != 1)} of up to {format_bytes(restore.whole.most)} in total"
    print_line(f"restore onto {restore.words}:")
    print_line(f"  each of {restore.ranks} ranks reads {restore.read} from {shards}")
    print_line(f"  all ranks together read {restore.given} of each shard")
    if restore.own:
        more = f" and {len(restore.own) - _MAX_LISTED_TENSORS} more" if len(restore.own) > _MAX_LISTED_TENSORS else ""
        named = ", ".join(restore.own[:_MAX_LISTED_TENSORS]) + more
        print_line(f"  rank-local tensors, restorable only if identical on all ranks that saved them: {named}")


# ---------------------------------------------------------------- JSON output


def plan_document(plan: CapacityPlan, ranks: range, rank: int | None, memory_error: NoRoom | None) -> dict[str, Any]:
    """Return the plan as JSON values. Sizes are bytes. Stages are lists, since a rank may hold several."""
    layout = plan.source.layout
    offer = plan.offer
    needs = {
        node: {
            **asdict(memory),
            "steady": memory.steady,
            "total": memory.total,
            "deduplicated": node in offer.deduplicating,
        }
        for node, memory in offer.memory.items()
    }
    breaking = [sorted(one) for one in offer.tolerance.fatal_sets if len(one) <= plan.max_lost_nodes]
    fields: dict[str, Any] = {
        "source": plan.source.description,
        "world": layout.world,
        "nodes": len(set(plan.nodes)),
        "tensors": len(layout.tensors),
        "layout_digest": layout.digest().hex(),
        "commit_plan": {"parts": plan.commit.range_parts + plan.commit.aux_parts, "digest": plan.commit.digest.hex()},
        "bytes": {"unique": layout.unique_bytes, "held": layout.held_bytes, "saved": offer.assignment.total},
        "stages": [asdict(row) for row in plan.stages],
        "savers": [asdict(row) for row in plan.savers],
        "redundancy": {
            "mode": plan.choice.mode,
            "reason": _format_choice(plan),
            "offers": [_offer_document(plan, one) for one in plan.choice.estimates],
        },
        "windows": {
            "bytes": plan.window_bytes,
            "needed": offer.assignment.bytes_of(offer.assignment.most_loaded_rank),
            "fullest_rank": offer.assignment.most_loaded_rank,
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
            "fits": memory_error is None,
            "missing": 0 if memory_error is None else memory_error.missing,
            "falls_back": offer.falls_back,
            "needed_for_replicas": offer.replica_memory or None,
            "nodes": needs,
        },
        "survival": {
            "durable": offer.tolerance.durable,
            "any": {str(count): offer.tolerance.survives_any(count) for count in range(1, plan.max_lost_nodes + 1)},
            "breaking": breaking[:_MAX_SETS_IN_JSON],
            "breaking_small_state": [],  # auxiliary state is replicated with the shards
            "sets": {"breaking": len(breaking), "breaking_small_state": 0},  # totals; the lists may be truncated
            "breaking_domains": broken_domains(plan),
            "sentences": survival_sentences(plan),
        },
    }
    if plan.notes:
        fields["notes"] = plan.notes
    if memory_error is not None:
        fields["refused"] = {"code": memory_error.code, "message": memory_error.message, "hint": memory_error.hint}
    if len(ranks):
        fields["ranks"] = [_rank_document(plan, one) for one in ranks]
    if rank is not None:
        shares = share_rows(layout, offer.assignment, rank)
        fields["rank"] = {
            **_rank_document(plan, rank),
            "shares": [{"tensor": name, "range": where, "bytes": nbytes} for name, where, nbytes in shares],
        }
    return fields


def _offer_document(plan: CapacityPlan, offer: ModeEstimate) -> dict[str, Any]:
    return {
        "mode": offer.mode,
        "needed": offer.assignment.bytes_of(offer.assignment.most_loaded_rank),
        "saved": offer.assignment.total,
        "window_fill": _json_fill(offer.window_fill, plan.window_bytes),
        "network_bytes": offer.network_bytes,
        "network_fill": _json_fill(offer.network_fill, plan.network_bytes),
        "node_memory": offer.node_memory,
        "survives_one_node": offer.survives_one_failure,
        "problem": offer.problem,
    }


def _json_fill(fill: float, limit: int | None) -> float | None:
    """Round a fraction of a limit. Return None if the limit is unknown or zero."""
    return None if limit is None or isinf(fill) else round(fill, 4)


def _rank_document(plan: CapacityPlan, rank: int) -> dict[str, Any]:
    layout = plan.source.layout
    place = layout.place(rank)
    return {
        "rank": rank,
        "node": plan.nodes[rank],
        "stages": list(stages_of(layout, rank)),
        "coordinates": {} if place is None else dict(place.coordinates),
        "holds": layout.bytes_of(rank),
        "divided": plan.deduplicated.bytes_of(rank),
        "saves": plan.offer.assignment.bytes_of(rank),
    }


def restore_document(restore: ReshardEstimate) -> dict[str, Any]:
    """Return the result of `--onto FILE` as JSON values."""
    return {"onto": restore.words, **{key: value for key, value in asdict(restore).items() if key != "words"}}
