#!/bin/bash
# Train with one array task per node, so that any node can be lost. Tasks beyond --nnodes wait as spares.
#
#   sbatch --array=1-5 [SBATCH-OPTIONS] array.sbatch --job NAME --nnodes 4 [OPTIONS] -- COMMAND [ARGUMENTS...]
#
# The arguments are those of `baftd run`. Submit it from a shared directory that `baftd init` has prepared, while
# Redis runs outside the array. `baftd status` and `baftd cancel` work in that directory too.
# Slurm starts the tasks separately, and without regard to the network's topology.
# Submit with BAFTD_DOMAIN=none to keep Slurm's topology from setting the failure domains.
#
#SBATCH --job-name=train
#SBATCH --nodes=1
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --time=04:00:00
#SBATCH --signal=B:TERM@300
#SBATCH --requeue
#SBATCH --open-mode=append

# shellcheck disable=SC2317,SC2329  # srun and a trap call the functions
CANCELED=125 # by `baftd cancel`
TERMINATED=143

# Run the job, record its status and stop the daemon. This is a job step, because only steps get a preemption's GraceTime.
run_node() {
    trap ': >"$node_dir/terminated"; [ -n "$!" ] || exit "$TERMINATED"; kill -TERM "$!" 2>/dev/null' TERM
    echo $$ >"$node_dir/pid"
    [ ! -e "$node_dir/terminated" ] || exit "$TERMINATED"
    # On an evicted node this keeps running, so the slots stay while the other nodes need them.
    baftd run --unattended "$@" &
    while kill -0 $! 2>/dev/null; do wait $!; done # the trap interrupts wait
    trap '' TERM
    wait $!
    status=$?
    [ ! -e "$node_dir/terminated" ] || [ "$status" = "$CANCELED" ] || status=$TERMINATED
    # Slurm replaces a step's status if any of its processes was killed for lack of memory.
    echo "$status" >"$node_dir/status"
    if [ "$status" = 0 ] || [ "$status" = "$CANCELED" ]; then
        if [ "$status" = 0 ]; then touch "$record.finished"; else touch "$record.canceled"; fi
        scancel --quiet --state=PENDING "$SLURM_ARRAY_JOB_ID"
    fi
    baftd stop >/dev/null
    exit "$status"
}

# Pass SIGTERM on to the step's shell. srun would answer it by killing the step.
terminate() {
    : >"$node_dir/terminated"
    [ ! -s "$node_dir/pid" ] || kill -TERM "$(<"$node_dir/pid")" 2>/dev/null
}

if [ -z "$SLURM_ARRAY_JOB_ID" ] || [[ " $*" != *" --nnodes"*" -- "* ]]; then
    echo "array.sbatch: usage: sbatch --array=1-TASKS array.sbatch --job NAME --nnodes N -- COMMAND" >&2
    exit 2
fi
task=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID
record=logs/$SLURM_ARRAY_JOB_ID
mkdir -p logs || exit

# A task that Slurm requeues after the end would begin a new run, and wait for other nodes.
if [ -e "$record.finished" ]; then
    echo "array.sbatch: the job has already finished"
    exit 0
elif [ -e "$record.canceled" ]; then
    echo "array.sbatch: the job was canceled"
    exit "$CANCELED"
fi

node_dir=$(mktemp -d /dev/shm/baftd-slurm.XXXXXX) || exit
trap 'rm -rf "$node_dir"' EXIT
trap terminate TERM
# An eviction applies to this name, so it must be the machine's and not the task's.
export BAFTD_NODE=$SLURMD_NODENAME BAFTD_SHM_DIR=$node_dir
export BAFTD_RUN_DIR=$node_dir/run BAFTD_STATE_DIR=$node_dir/state
# The node's leaf switch or block is its failure domain, unless one is configured.
if [[ ${SLURM_TOPOLOGY_ADDR_PATTERN:-} == *.node ]] && ! grep -qs '^ *domain *=' /etc/baftd/baftd.toml baftd.toml; then
    leaf=${SLURM_TOPOLOGY_ADDR%".$SLURMD_NODENAME"}
    leaf=${leaf##*.}
    leaf=${leaf//[^A-Za-z0-9_-]/_} # a node on several switches has a list, such as s[1-2]
    export BAFTD_DOMAIN=${BAFTD_DOMAIN-${leaf:0:128}}
fi

srun --ntasks=1 --ntasks-per-node=1 --cpu-bind=none --export=ALL \
    bash -c "$(declare -p CANCELED TERMINATED node_dir record; declare -f run_node); run_node \"\$@\"" run_node "$@" &
while kill -0 $! 2>/dev/null; do wait $!; done
trap '' TERM # requeueing signals every process, which must not interrupt the cleanup
wait $!
status=$?
[ ! -s "$node_dir/status" ] || status=$(<"$node_dir/status")
cp "$BAFTD_RUN_DIR/baftd.log" "logs/$task.${SLURM_RESTART_COUNT:-0}.$BAFTD_NODE.log"

# A task that was canceled, or that Slurm is already requeueing, is no longer RUNNING.
if [ -e "$node_dir/terminated" ] && [ "$status" = "$TERMINATED" ] && [ ! -e "$record.canceled" ] &&
    [ "$(squeue --noheader --format=%T --jobs="$task")" = RUNNING ]; then
    echo "array.sbatch: requeueing task $task"
    scontrol requeue "$task"
fi
exit "$status"
