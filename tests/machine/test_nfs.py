"""Run a cluster of two NFS clients through an outage of the kernel's NFS server.

Each node has its own network namespace, and so its own NFS client and caches. As in docs/first-cluster.md, the
settings, the keys and the checkpoints are all in the shared directory.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from tests.machine.emulator import TIMEOUT, Context, Machine, wait_for
from tests.machine.jobs import Job, query, start_daemon, verified_steps

pytestmark = [pytest.mark.full, pytest.mark.timeout(4 * TIMEOUT)]

SERVER = "192.168.50.1"
USER = 1000
STATE_MIB = 2
START_SERVER = "rpc.nfsd --lease-time 10 --grace-time 10 2"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    with Machine(tmp_path_factory.mktemp("machine"), disks=1) as machine:
        machine.shell(f"""
            modprobe -a bridge veth nfsd nfsv3 nfsv4
            ip link add switch up type bridge
            ip address add {SERVER}/24 dev switch
            mkdir -p /shared /run/rpcbind /var/lib/nfs/v4recovery /var/lib/nfs/sm /var/lib/nfs/sm.bak
            touch /var/lib/nfs/etab /var/lib/nfs/rmtab
            mkfs.ext4 -q /dev/vdc
            mount /dev/vdc /shared
            mount -t nfsd nfsd /proc/fs/nfsd
            rpcbind
            rpc.statd --no-notify
            exportfs -i -o rw,sync,root_squash,no_subtree_check {SERVER}/24:/shared
            rpc.mountd
        """)
        yield machine


@pytest.fixture
def machine(server: Machine) -> Iterator[Machine]:
    server.shell(START_SERVER)
    yield server
    server.kill_processes()


def add_node(machine: Machine, number: int, version: str, directory: str) -> Context:
    """Create a node that mounts /shared, and return the context of its user."""
    name = f"node{number}"
    address = f"192.168.50.{number}"
    files = {kind: f"/run/{name}.{kind}" for kind in ("net", "uts", "mount")}
    machine.shell(f"""
        echo {address} {name} >>/etc/hosts
        touch {" ".join(files.values())}
        unshare {" ".join(f"--{kind}={path}" for kind, path in files.items())} hostname {name}
        ip link add {name} type veth peer name uplink netns {files["net"]}
        ip link set {name} master switch up
    """)
    root = Context(namespaces=list(files.values()))
    setup = f"""
        ip address add {address}/24 dev uplink
        ip link set uplink up
        ip link set lo up
        umount /shared
        for private in /run /tmp /dev/shm /var/lib/nfs; do mount -t tmpfs tmpfs $private; done
        mkdir /run/rpcbind /var/lib/nfs/sm /var/lib/nfs/sm.bak
        rpcbind
        rpc.statd --no-notify
        mount.nfs {SERVER}:/shared /shared -o hard,vers={version}
    """
    machine.run(root, "sh", "-ec", setup)
    return replace(root, uid=USER, directory=directory)


def status(machine: Machine, node: Context) -> dict:
    return query(machine, replace(node, directory="/"), "status")  # the shared directory may hang


def faults(machine: Machine, node: Context) -> set[str]:
    return {fault["dependency"] for fault in status(machine, node)["faults"]}


@pytest.mark.parametrize(("version", "numbers"), [("3", (31, 32)), ("4.2", (41, 42))], ids=["v3", "v4.2"])
def test_a_job_trains_through_an_outage(machine: Machine, version: str, numbers: tuple[int, int]) -> None:
    directory = f"/shared/v{version}"
    machine.shell(f"mkdir {directory}; chown {USER}:{USER} {directory}")
    on_server = Context(uid=USER, directory=directory)
    machine.run(on_server, "baftd", "init", "--redis", f"redis://{SERVER}:6379")
    redis = machine.start(on_server, "redis-server", "redis.conf", "--daemonize", "no", "--logfile", "")
    redis.wait_for_output("Ready to accept connections")
    nodes = [
        add_node(machine, number, version, directory).with_settings(interval="1 step", durable_every="2 steps")
        for number in numbers
    ]
    superblocks = {machine.run(node, "stat", "-c", "%d", ".") for node in nodes}
    assert len(superblocks) == 2, "the nodes share their caches"
    daemons = [start_daemon(machine, node) for node in nodes]
    job = Job(machine, *nodes, mib=STATE_MIB)
    assert job.resume() == 0
    job.step_and_save("durable")

    machine.shell("rpc.nfsd 0")
    probes = [machine.start(node, "mktemp", "-p", directory) for node in nodes]
    for _ in range(3):  # a durable write begins, and hangs
        job.step_and_save("memory")
    wait_for(lambda: all("durable" in faults(machine, node) for node in nodes), "reports of the outage", pause=5)
    job.step_and_save("memory")
    assert [status(machine, node)["jobs"][0]["committed"]["durable"] for node in nodes] == [1, 1]
    assert all(probe.is_running() for probe in probes), "the mounts did not hang"

    machine.shell(START_SERVER)
    assert [probe.wait() for probe in probes] == [0, 0]
    wait_for(lambda: not any(faults(machine, node) for node in nodes), "the daemons to recover", pause=5)
    last_step = job.step_and_save("durable")
    for node in nodes:
        assert last_step in verified_steps(machine, node)
        assert status(machine, node)["jobs"][0]["counters"]["quarantined"] == 0

    # With empty memory and swapped ranks, each node must read the shard that the other one wrote.
    for process in (*daemons, *job.ranks):
        process.kill()
    for node in nodes:
        machine.run(node, "sh", "-c", "rm -r /dev/shm/baftd-*")
        start_daemon(machine, node)
    assert Job(machine, *reversed(nodes), mib=STATE_MIB).resume() == last_step
