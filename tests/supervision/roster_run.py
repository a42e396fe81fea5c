"""A run under `baftd run --nnodes` in which the test writes the nodes' reports."""

from msgspec import msgpack
from msgspec.structs import replace

from baftd.supervision.model.incident import Evidence, Failure, RankEvidence
from baftd.supervision.model.roster import Roster, RunReport
from baftd.supervision.roster.rules import Observation, advance
from baftd.supervision.stored_roster import decode_roster

LEASE = 10


def failed(summary, source="own", at=1.0, **fields):
    return {"failure": Failure(at=at, summary=summary, source=source, **fields)}


ERROR = failed("rank 1 raised OSError: Input/output error")
FOLLOWS = failed("rank 0 raised RuntimeError: Connection closed by peer", "peer", at=0.0)


class Run:
    def __init__(self, nodes, fewest, most=None, unattended=False):
        self.unattended = unattended
        self.roster, self.nnodes = Roster(created_at=0), (fewest, most or fewest)
        self.now, self.reports, self.silent, self.lost = 0, {}, {}, set()
        self.join(nodes)
        self.start()

    def join(self, nodes, **fields):
        for node in nodes:
            self.reports[node] = RunReport(**{"instance": f"{node}{self.now}", "nnodes": self.nnodes, **fields})
            self.silent[node] = 0
            self.lost.discard(node)
        self.turn()

    def turn(self, seconds=1, is_self_contained=False):
        self.now += seconds
        lost = self.lost & set(self.roster.members) & set(self.roster.nodes)
        advance(self.roster, Observation(self.now, self.reports, self.silent, lost, is_self_contained), LEASE)
        stored = decode_roster(msgpack.encode(self.roster))
        assert stored == self.roster, "a node that reads the whole roster must agree with one that applies a patch"
        self.roster = stored

    def report(self, nodes, state, **fields):
        fields = {"run": self.roster.run, "generation": self.roster.generation, "evidence": None, **fields}
        for node in nodes:
            if not self.silent[node]:
                self.reports[node] = replace(self.reports[node], state=state, host=node, **fields)

    def start(self, seconds=1):
        self.report([node for node, one in self.reports.items() if one.state not in ("unhealthy", "left")], "ready")
        self.turn(seconds)
        if self.roster.phase != "running":
            return None
        self.report(self.roster.members, "running")
        return "".join(self.roster.members)

    def lose(self, nodes):
        self.silent |= dict.fromkeys(nodes, LEASE)
        self.lost |= set(nodes)
        self.turn()

    def evidence(self, node, rank_fields, **fields):
        members = self.roster.members
        rank = RankEvidence(rank=members.index(node), **rank_fields)
        return Evidence(**{"ranks": (rank,), "world": len(members), "unattended": self.unattended, **fields})

    def end(self, nodes, own=ERROR, others=FOLLOWS, **fields):
        """End the attempt. The ranks of `nodes` show `own`, and the rest `others`. Return the incident."""
        for node in self.roster.members:
            rank, status = (own, 7) if node in nodes else (others, 1)
            self.report([node], "ended", status=status, evidence=self.evidence(node, rank, **fields))
        self.turn()
        return self.roster.incident

    def fail(self, *arguments, **fields):
        self.end(*arguments, **fields)
        return self.start()
