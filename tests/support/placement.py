"""Replica placement for one node at a time, from known overlaps. It is the reference for `JobPlacement`."""

from baftd.checkpoint.redundancy.placement import HolderChoice, HolderRing, choose_from_rings


def choose_holders(own, others, copies, *, whole=False):
    """Choose `copies` balanced holders for `own`, and at most one distant holder. All other nodes are stand-ins."""
    candidates = {candidate.node: candidate for candidate in others if candidate.node != own.node}
    overlap = max((candidate.overlap for candidate in candidates.values()), default=0)
    twins = HolderRing([own, *(candidate for candidate in candidates.values() if candidate.overlap == overlap)])
    everyone = HolderRing([own, *candidates.values()])
    by_overlap = sorted(everyone.holders(own.node, 1), key=lambda node: -candidates[node].overlap)
    distant, balanced = choose_from_rings(own.node, everyone, twins, by_overlap, copies, overlap=overlap, whole=whole)
    return HolderChoice(distant, balanced, tuple(node for node in by_overlap if node not in distant + balanced))


def rank_holders(own, others, copies):
    """Rank all other nodes as holders of the replicas of `own`, best first. The first `copies` should be used."""
    choice = choose_holders(own, others, copies)
    return (*choice.distant, *choice.balanced, *choice.stand_ins)
