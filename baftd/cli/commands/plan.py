"""Estimate the cost of checkpointing a job, and the node failures that it survives.

    baftd plan --job gpt
    baftd plan --preset gpt-175b --tp 8 --pp 16 --dp 16 --micro 64 --forward-ms 40
    baftd plan --rank-bytes 48GB --world 32 --step-ms 3000 --accelerator

With timings, it also predicts the interval, the time at risk and the final save.
Exits with 5 if the slots or the peer replicas do not fit into a node's memory.
"""

from __future__ import annotations

import argparse
import gc
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from baftd.cli.common.help import mark_advanced
from baftd.cli.common.options import add_json, add_settings, print_json, resolve_settings, size_argument
from baftd.cli.common.output_file import write_output
from baftd.cli.common.render import print_line, print_stderr, print_table
from baftd.cli.plan.bubbles import add_bubble_arguments, bubbles_document, print_bubbles, read_bubbles
from baftd.cli.plan.forecast import add_forecast_arguments, forecast_document, print_forecast, read_hardware
from baftd.cli.plan.sources import add_source_arguments, count_argument, read_source
from baftd.errors import NoRoom, UsageError
from baftd.system.input_files import within_memory
from baftd.tools.plan.forecast import bytes_per_node, forecast
from baftd.tools.plan.plan import CapacityPlan, available_slot_memory, default_nodes, failure_domains
from baftd.tools.plan.reshard import estimate_reshard
from baftd.tools.plan.sources import JobPacing, LayoutSource, layout_file

if TYPE_CHECKING:
    from baftd.checkpoint.sharding.layout import Layout

_MODES = ("auto", "replicas", "peer", "parity", "none")
_DEFAULT_RANKS_PER_NODE = 8
"""Ranks per node to assume if the layout does not assign ranks to nodes."""
_MAX_LOST_NODES = 32
_ADVANCED = """
    --shapes --layers --hidden --heads --kv-heads --ffn --vocab --seq --experts --style --dtype --optimizer --cp --ep
    --etp --vpp --order --world --stage-layers --nodes-per-domain --window-bytes --network-bytes --durable
    --backward-ms --chunks --schedules --copy-rate --redundancy --copies --group --lose --onto --show-ranks --rank
    --save-layout --rank-bytes --exit-wait --network-rate --disk-rate --memory-rate --cores --bounce-buffers
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `baftd plan`."""
    add_source_arguments(parser)
    resources = parser.add_argument_group("cluster resources")
    resources.add_argument(
        "--ranks-per-node",
        type=count_argument,
        metavar="N",
        help=f"ranks on each node [from the layout, else {_DEFAULT_RANKS_PER_NODE}]",
    )
    resources.add_argument(
        "--nodes-per-domain",
        type=count_argument,
        metavar="N",
        help="consecutive nodes that fail together, such as a rack [1]",
    )
    resources.add_argument(
        "--window-bytes",
        type=size_argument,
        metavar="SIZE",
        help="bytes that a rank can copy in its idle windows per step",
    )
    resources.add_argument(
        "--network-bytes",
        type=size_argument,
        metavar="SIZE",
        help="bytes that a node can send per step; 0: auxiliary state only",
    )
    resources.add_argument(
        "--node-memory",
        type=size_argument,
        metavar="SIZE",
        help="shared memory per node [with --job: this node's; else unlimited]",
    )
    resources.add_argument(
        "--durable",
        action=argparse.BooleanOptionalAction,
        help="assume a durable tier [as the job or the settings have it]",
    )
    add_bubble_arguments(parser)
    add_forecast_arguments(parser)
    redundancy = parser.add_argument_group("redundancy")
    redundancy.add_argument(
        "--redundancy",
        type=str.lower,
        choices=_MODES,
        default="auto",
        help="redundancy mode, as in the `redundancy` setting [auto]",
    )
    redundancy.add_argument(
        "--copies", type=count_argument, metavar="K", help="peer replicas of each node's shards [1]"
    )
    redundancy.add_argument("--group", type=count_argument, metavar="G", help="nodes per parity group [4]")
    redundancy.add_argument(
        "--lose", type=count_argument, default=2, metavar="K", help="analyze failures of up to K nodes [2]"
    )
    output = parser.add_argument_group("output")
    output.add_argument("--onto", type=Path, metavar="FILE", help="estimate the reads of a restore onto this layout")
    output.add_argument(
        "--show-ranks", type=rank_range, metavar="A:B", help="print one line per rank from A to B, excluding B"
    )
    output.add_argument("--rank", type=count_argument, metavar="R", help="list the tensor ranges that this rank saves")
    output.add_argument("--save-layout", metavar="FILE", help="save the layout for later use with --layout")
    add_json(output)
    add_settings(
        parser, ["run_dir", "shm_dir", "interval", "overhead_budget", "memory_limit", "deduplicate", "exit_wait"]
    )
    mark_advanced(parser, _ADVANCED.split())


def rank_range(text: str) -> tuple[int, int]:
    """Parse "A:B", where either bound is optional. A missing B is returned as -1."""
    first, colon, last = text.partition(":")
    if not colon or not all(part.isdecimal() or not part for part in (first, last)):
        raise argparse.ArgumentTypeError(f"{text!r} is not a range of the form A:B, such as 0:16")
    return int(first or 0), int(last) if last else -1


@within_memory("plan for this layout")
def run(arguments: argparse.Namespace) -> int:
    """Load the layout, compute the plan and print it."""
    if arguments.preset == "list":
        return _list_presets(arguments.json)
    gc.disable()  # a large layout is millions of objects that live until the end
    try:
        return _plan(arguments)
    finally:
        gc.enable()


def _plan(arguments: argparse.Namespace) -> int:
    from baftd.cli.plan.report import plan_document, print_plan, print_restore, restore_document

    source = read_source(arguments)
    layout = source.layout
    _check_arguments(arguments, layout)
    settings, hardware, bounce = resolve_settings(arguments), read_hardware(arguments), arguments.bounce_buffers
    if arguments.save_layout is not None:
        _save_layout(layout, arguments.save_layout)
    nodes = _nodes(arguments, source)
    nodes_are_known = arguments.ranks_per_node is not None or source.node_of_rank is not None or layout.world == 1
    others = len(set(nodes)) - 1
    copies = arguments.copies or 1
    if copies > max(1, others):
        raise UsageError(
            f"--copies {copies}: each replica needs a different node, but the number of other nodes is {others} (see "
            "--ranks-per-node)."
        )
    is_durable = not settings.is_tier_off if source.durable is None else source.durable
    make_plan = partial(
        CapacityPlan.of,
        source,
        nodes,
        requested_mode=arguments.redundancy,
        window_bytes=arguments.window_bytes,
        network_bytes=arguments.network_bytes,
        durable=is_durable if arguments.durable is None else arguments.durable,
        copies=copies,
        group=arguments.group or 4,
        max_lost_nodes=arguments.lose,
        domains={} if arguments.nodes_per_domain is None else failure_domains(nodes, arguments.nodes_per_domain),
        slots=source.slots,
        device=bool(arguments.accelerator),
        nodes_note=""
        if nodes_are_known
        else f" of up to {_DEFAULT_RANKS_PER_NODE} ranks (assumed; set --ranks-per-node)",
    )
    buffers = max(bytes_per_node(nodes, layout.bytes_of).values()) if bounce else 0
    plan = make_plan(node_memory=_node_memory(arguments, source, buffers), deduplicate=settings.deduplicate)
    if bounce and plan.offer.deduplicating == set(nodes):  # the bounce buffers shrink with the shards
        buffers = max(bytes_per_node(nodes, plan.offer.assignment.bytes_of).values())
        plan = make_plan(node_memory=_node_memory(arguments, source, buffers), deduplicate="always")
    memory_error = plan.memory_error()
    first, last = arguments.show_ranks or (0, 0)
    ranks = range(first, layout.world if last == -1 else last)
    restore = None if arguments.onto is None else estimate_reshard(plan.offer.assignment, layout_file(arguments.onto))
    bubbles = read_bubbles(arguments, layout, plan.offer.assignment, _pacing(arguments, source))
    predicted = None
    if bubbles is not None and plan.can_save:
        predicted = forecast(plan, bubbles, hardware, settings, bounce=bounce)
    if arguments.json:
        fields = plan_document(plan, ranks, arguments.rank, memory_error)
        if bubbles is not None:
            fields["bubbles"] = bubbles_document(bubbles)
        if predicted is not None:
            fields["forecast"] = forecast_document(predicted)
        print_json("plan", fields if restore is None else {**fields, "restore": restore_document(restore)})
    else:
        print_plan(plan, ranks, arguments.rank, bubbles=bubbles is not None)
        if bubbles is not None:
            print()
            print_bubbles(bubbles)
        if predicted is not None:
            print()
            print_forecast(predicted)
        if restore is not None:
            print()
            print_restore(restore)
    if memory_error is not None:
        print_stderr(str(memory_error))
        return NoRoom.exit_code
    return 0


def _check_arguments(arguments: argparse.Namespace, layout: Layout) -> None:
    """Raise `UsageError` for arguments that conflict with each other or with the layout."""
    world = layout.world
    if arguments.rank is not None and arguments.rank >= world:
        raise UsageError(f"--rank {arguments.rank} is out of range: expected 0 to {world - 1}.")
    if arguments.show_ranks is not None:
        first, last = arguments.show_ranks
        if first >= world or last > world or -1 < last <= first:
            shown = f"{first}:{last if last != -1 else ''}"
            raise UsageError(f"--show-ranks {shown} is not a valid range: expected 0 <= A < B <= {world}.")
    for name in ("window_bytes", "ranks_per_node", "nodes_per_domain", "copies", "node_memory", "lose"):
        if getattr(arguments, name) == 0:
            raise UsageError(f"--{name.replace('_', '-')} must be greater than 0.")
    if arguments.lose > _MAX_LOST_NODES:
        raise UsageError(f"--lose {arguments.lose}: at most {_MAX_LOST_NODES} failed nodes can be analyzed.")
    if arguments.copies is not None and arguments.redundancy in ("parity", "none"):
        raise UsageError(f"--copies cannot be used with --redundancy {arguments.redundancy}, which stores no replicas.")
    if arguments.group is not None and arguments.redundancy not in ("auto", "parity"):
        raise UsageError(f"--group applies only to parity, but --redundancy is {arguments.redundancy}.")
    if arguments.group is not None and arguments.group < 2:
        raise UsageError(f"--group {arguments.group}: a parity group needs at least 2 nodes.")


def _nodes(arguments: argparse.Namespace, source: LayoutSource) -> tuple[str, ...]:
    """Return the node name of each rank."""
    if arguments.ranks_per_node is None and source.node_of_rank is not None:
        return source.node_of_rank
    return default_nodes(source.layout.world, arguments.ranks_per_node or _DEFAULT_RANKS_PER_NODE)


def _node_memory(arguments: argparse.Namespace, source: LayoutSource, bounce_bytes: int) -> int | None:
    """Return the bytes of shared memory that the job's slots may use on a node, or None for no limit."""
    settings = resolve_settings(arguments)
    available: int | None = arguments.node_memory
    tries_higher_limit = 0 < source.memory_limit < settings.memory_limit
    if available is None and not tries_higher_limit:
        available = source.available_memory  # this command may run in another cgroup than the daemon
    if available is None and arguments.job is not None:
        available = available_slot_memory(settings.shm_dir, in_use=source.slot_bytes, reserve=settings.memory_reserve)
    limit = settings.memory_limit or source.memory_limit or None
    if limit is not None:  # bounce buffers count toward it, but are not shared memory
        limit = max(0, limit - bounce_bytes)
    return min((each for each in (available, limit) if each is not None), default=None)


def _pacing(arguments: argparse.Namespace, source: LayoutSource) -> JobPacing:
    """Return the overhead budget and interval. A running job uses its daemon's values unless a flag overrides them."""
    settings, running = resolve_settings(arguments), source.pacing
    if running is None:
        return JobPacing(settings.overhead_budget, settings.interval)
    given = vars(arguments)
    return JobPacing(
        running.budget if given["setting_overhead_budget"] is None else settings.overhead_budget,
        running.interval if given["setting_interval"] is None else settings.interval,
        running.stall_seconds,
    )


def _save_layout(layout: Layout, path: str) -> None:
    """Write the layout to `path` atomically."""
    suffix = Path(path).suffix
    if suffix.lower() in (".toml", ".json"):
        raise UsageError(
            f"--save-layout {path}: {suffix} is reserved for hand-written declarations; use another extension."
        )
    try:
        write_output(path, layout.encode(), "--save-layout")
    except OSError as error:
        raise UsageError(f"--save-layout {path} cannot be written: {error.strerror}.") from error


def _list_presets(as_json: bool) -> int:
    from baftd.tools.plan.presets import PRESETS

    if as_json:
        found: dict[str, Any] = {
            name: {"layers": shape.layers, "hidden": shape.hidden, "heads": shape.heads, "parameters": shape.elements}
            for name, shape in PRESETS.items()
        }
        print_json("presets", {"presets": found})
        return 0
    print_line("Presets use the published model dimensions. Override any of them with its flag.")
    rows = [
        [name, str(shape.layers), str(shape.hidden), str(shape.heads), str(shape.experts or "-"), f"{shape.elements:,}"]
        for name, shape in PRESETS.items()
    ]
    columns = ["preset", "layers", "hidden", "heads", "experts", "parameters"]
    print_table(columns, rows, right=columns[1:])
    return 0
