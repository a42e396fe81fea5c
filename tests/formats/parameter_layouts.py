"""Build a whole job's layout from each rank's `net.parameter_layout_dict`, to compare with its strategy files."""

from baftd.formats.mindspore_layout import TRANSIENT, Job
from baftd.formats.mindspore_parameters import cut_of_entry


def layout_from_parameter_layouts(layouts, groups, world, stages, *, leave_out=(*TRANSIENT, "inputs")):
    job = Job(world, stages, leave_out)
    local = [{name: cut_of_entry(name, entry, rank) for name, entry in layouts[rank].items()} for rank in range(world)]
    for rank, cuts in enumerate(local):
        first = rank - rank % job.devices
        stage = local[first : first + job.devices]
        merged = {name: _merge_manual_split(name, stage) if cut.split_shape else cut for name, cut in cuts.items()}
        job.take(rank, merged, f"parameter_layout_dict of rank {rank}")
    job.shape(None, None)
    return job.layout(None, "F32", groups, None)


def _merge_manual_split(name, stage):
    """Each rank of a stage knows only the rows of its own slice."""
    rows = {cuts[name].index(0, device): cuts[name].split_shape[0] for device, cuts in enumerate(stage)}
    return stage[0][name].with_rows(tuple(rows[index] for index in sorted(rows)))
