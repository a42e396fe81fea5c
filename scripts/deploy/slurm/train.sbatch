#!/bin/bash
# Train with torchrun under baftd, and continue in a new allocation after the time limit or a preemption.
#
#   sbatch [SBATCH-OPTIONS] train.sbatch [--OPTION=VALUE...] DIRECTORY SCRIPT [ARGUMENTS...]
#
# The options go to `baftd run`. With --nnodes=N, the allocation's other nodes wait as spares. The first node runs this
# script and Redis, so its loss ends the allocation; array.sbatch has no such node.
# DIRECTORY must be on a file system that all nodes share. The checkpoints go to DIRECTORY/checkpoints.
# Run `baftd status` or `baftd cancel` in DIRECTORY/jobs/JOBID, where incidents.jsonl also records the outcome.
# baftd, torchrun and redis-server must be on PATH. NPROC_PER_NODE [gpu] sets the number of ranks per node.
# REDIS_TLS=false is for a redis-server without TLS. Anyone on the network can then read its password.
# Without --job, `baftd nodes` lists the job as `train`, while its checkpoints keep the name that the script gives them.
# Your own --on-incident replaces the hook for incidents.jsonl. Begin it with: tee -a "$BAFT_JOB_DIR/incidents.jsonl" |
# Submit with BAFTD_DOMAIN=none to keep Slurm's topology from setting the failure domains.
# A job that Slurm kills can leave /dev/shm/baftd-slurm.* on its nodes and .secrets.* in its directory. Delete both.
#
#SBATCH --job-name=train
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --time=04:00:00
#SBATCH --signal=TERM@300
#SBATCH --requeue
#SBATCH --open-mode=append

# shellcheck disable=SC2317,SC2329  # srun and a trap call the functions
set -euo pipefail

CANCELED=125 # by `baftd cancel`
TERMINATED=143

die() {
    echo "train.sbatch: $*" >&2
    exit 2
}

# Run the job on one node, with a daemon of its own. Exit with $TERMINATED if Slurm sent SIGTERM.
# The status also goes to a file, because Slurm replaces it if any process of the step was killed for lack of memory.
run_node() {
    local status terminated=""
    # Depending on its configuration, Slurm signals every process or only this shell.
    trap '[ -n "$!" ] || exit "$TERMINATED"; terminated=yes; kill -TERM "$!" 2>/dev/null' TERM
    node_dir=$(mktemp -d /dev/shm/baftd-slurm.XXXXXX) || exit
    trap 'rm -rf "$node_dir"' EXIT
    export BAFTD_NODE=$SLURMD_NODENAME BAFTD_SHM_DIR=$node_dir
    export BAFTD_RUN_DIR=$node_dir/run BAFTD_STATE_DIR=$node_dir/state
    # The node's leaf switch or block is its failure domain, unless one is configured.
    if [[ ${SLURM_TOPOLOGY_ADDR_PATTERN:-} == *.node ]] && ! grep -qs '^ *domain *=' /etc/baftd/baftd.toml baftd.toml; then
        leaf=${SLURM_TOPOLOGY_ADDR%".$SLURMD_NODENAME"}
        leaf=${leaf##*.}
        leaf=${leaf//[^A-Za-z0-9_-]/_} # a node on several switches has a list, such as s[1-2]
        export BAFTD_DOMAIN=${BAFTD_DOMAIN-${leaf:0:128}}
    fi
    baftd run "$@" &
    while kill -0 $! 2>/dev/null; do wait $!; done # the trap interrupts wait
    trap '' TERM
    wait $!
    status=$?
    [ -z "$terminated" ] || [ "$status" = "$CANCELED" ] || status=$TERMINATED
    touch "$BAFT_JOB_DIR/status.$status"
    baftd stop >/dev/null
    cp "$BAFTD_RUN_DIR/baftd.log" "$LOG_DIR/$SLURM_JOB_ID.${SLURM_RESTART_COUNT:-0}.$BAFTD_NODE.log"
    exit "$status"
}

with_sigterm_blocked() {
    exec python3 -c 'import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.execvp(sys.argv[1], sys.argv[1:])' "$@"
}

free_port() {
    python3 -c 'import socket; s = socket.socket(); s.bind(("", 0)); print(s.getsockname()[1])'
}

# Store the named settings for commands on a login host. The job itself does not need the file.
write_settings() {
    python3 -c 'import json, os, sys
for name in sys.argv[1:]:
    print(name, "=", json.dumps(os.environ["BAFTD_" + name.upper()], ensure_ascii=False))' "$@" >"$BAFT_JOB_DIR/baftd.toml" || true
}

clean_up() {
    [ -z "${redis_pid:-}" ] || kill -KILL "$redis_pid" 2>/dev/null || true
    rm -rf "$secrets"
    write_settings durable_dir
}

options=(--job=train "--nnodes=${SLURM_JOB_NUM_NODES:-}" --unattended --join-timeout=10m)
# shellcheck disable=SC2016  # the hook's shell expands it
options+=('--on-incident=cat >>"$BAFT_JOB_DIR/incidents.jsonl"')
while [[ ${1:-} == --* ]]; do
    [[ $1 =~ =|^--((no-)?warm-restart|auto-attach)$ ]] || die "write $1 as $1=VALUE"
    options+=("$1")
    shift
done
[ $# -ge 2 ] || die "usage: sbatch train.sbatch [--OPTION=VALUE...] DIRECTORY SCRIPT [ARGUMENTS...]"
[ -n "${SLURM_JOB_ID:-}" ] || die "submit this script with sbatch"
for program in baftd torchrun redis-server python3; do
    command -v "$program" >/dev/null || die "$program is not on PATH"
done
mkdir -p -- "$1/checkpoints" "$1/logs" "$1/jobs/$SLURM_JOB_ID"
directory=$(realpath -- "$1")
shift
export BAFT_JOB_DIR=$directory/jobs/$SLURM_JOB_ID BAFTD_DURABLE_DIR=$directory/checkpoints

# Slurm itself requeues a job whose node fails or is preempted, even just after `baftd cancel`.
if [ -e "$BAFT_JOB_DIR/status.$CANCELED" ]; then
    echo "train.sbatch: the job was canceled"
    exit "$CANCELED"
fi
rm -f "$BAFT_JOB_DIR"/status.*

# When Slurm ends the job, keep this script and Redis running until the trainers have saved their last step.
trap : TERM

# The key, and Redis's password and certificate, last for this allocation.
secrets=$(mktemp -d "$directory/.secrets.XXXXXX")
trap clean_up EXIT
echo '*' >"$secrets/.gitignore"
export BAFTD_KEYS_DIR=$secrets BAFTD_REDIS_PASSWORD_FILE=$secrets/redis-password
redis_address=$(hostname):$(free_port)
if [ "${REDIS_TLS:-true}" = false ]; then
    export BAFTD_REDIS=redis://$redis_address BAFTD_REDIS_CA=off
    init=(baftd init --no-redis-tls)
else
    export BAFTD_REDIS=rediss://$redis_address BAFTD_REDIS_CA=$secrets/redis-ca.pem
    init=(baftd init)
    if [[ $(redis-server --port 0 --tls-port 0 2>&1) == *"Bad directive"* ]]; then
        die "redis-server was built without TLS. Install another build, or on a trusted network submit with REDIS_TLS=false"
    fi
fi
(cd "$secrets" && "${init[@]}" >/dev/null 2>init.log) || die "$(cat "$secrets/init.log")"

# Redis needs no persistence: the next allocation resumes from the checkpoints directory.
with_sigterm_blocked redis-server "$secrets/redis.conf" --daemonize no --appendonly no --logfile "" \
    >"$directory/logs/$SLURM_JOB_ID.${SLURM_RESTART_COUNT:-0}.redis.log" &
redis_pid=$!
disown

# Port 0 is any free port, since jobs may share a node. Submit with BAFTD_BULK_LISTEN=ib0:0 to replicate over ib0.
export BAFTD_LISTEN=0.0.0.0:0 BAFTD_BULK_LISTEN=${BAFTD_BULK_LISTEN:-0.0.0.0:0}
export CANCELED TERMINATED LOG_DIR=$directory/logs

write_settings redis redis_password_file redis_ca keys_dir durable_dir
echo "train.sbatch: to inspect or cancel this job, run baftd in $BAFT_JOB_DIR"

status=0
srun --ntasks-per-node=1 --cpu-bind=none --no-kill --kill-on-bad-exit=0 --wait=0 --export=ALL \
    bash -c "$(declare -f run_node); run_node \"\$@\"" run_node \
    "${options[@]}" -- torchrun --nproc-per-node "${NPROC_PER_NODE:-gpu}" "$@" || status=$?

trap '' TERM # requeueing signals every process, which must not interrupt the cleanup

# The last match counts: a node that was terminated may have left before the others ended the run.
for recorded in "$TERMINATED" 0 "$CANCELED"; do
    [ ! -e "$BAFT_JOB_DIR/status.$recorded" ] || status=$recorded
done

# A job that was canceled, or that Slurm is already requeueing, is no longer RUNNING.
if [ "$status" = "$TERMINATED" ] && [ "$(squeue --noheader --format=%T --jobs="$SLURM_JOB_ID")" = RUNNING ]; then
    echo "train.sbatch: requeueing job $SLURM_JOB_ID"
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$status"
