#!/bin/bash
# Train with one array task per node, so that any node can be lost. Tasks beyond --nnodes wait as spares.
#
#   sbatch --array=1-5 [SBATCH-OPTIONS] array.sbatch --job NAME --nnodes 4 [OPTIONS] -- COMMAND [ARGUMENTS...]
#
# The arguments are those of `baftd run`. Submit it from a shared directory that `baftd init` has prepared, while
# Redis runs outside the array.
#
#SBATCH --job-name=train
#SBATCH --nodes=1
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --time=04:00:00
#SBATCH --signal=B:TERM@300
#SBATCH --requeue
#SBATCH --open-mode=append

TERMINATED=143

if [ -z "$SLURM_ARRAY_JOB_ID" ] || [[ " $*" != *" --nnodes"*" -- "* ]]; then
    echo "array.sbatch: usage: sbatch --array=1-TASKS array.sbatch --job NAME --nnodes N -- COMMAND" >&2
    exit 2
fi
task=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID
finished=logs/$SLURM_ARRAY_JOB_ID.finished
mkdir -p logs || exit

# A task that Slurm requeues after the end would begin a new run, and wait for other nodes.
if [ -e "$finished" ]; then
    echo "array.sbatch: the job has already finished"
    exit 0
fi

terminated=""
trap '[ -n "$!" ] || exit "$TERMINATED"; terminated=yes; kill -TERM "$!" 2>/dev/null' TERM
node_dir=$(mktemp -d /dev/shm/baftd-slurm.XXXXXX) || exit
trap 'rm -rf "$node_dir"' EXIT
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

# On an evicted node this keeps running, so the slots stay while the other nodes need them.
baftd run --unattended "$@" &
wait $!
status=$?
while kill -0 $! 2>/dev/null; do wait $!; done # the trap interrupts wait
trap '' TERM # requeueing signals every process, which must not interrupt the cleanup
[ -z "$terminated" ] || status=$TERMINATED

if [ "$status" = 0 ]; then
    touch "$finished"
    scancel --quiet --state=PENDING "$SLURM_ARRAY_JOB_ID"
fi
baftd stop >/dev/null
cp "$BAFTD_RUN_DIR/baftd.log" "logs/$task.${SLURM_RESTART_COUNT:-0}.$BAFTD_NODE.log"

# A task that was canceled, or that Slurm is already requeueing, is no longer RUNNING.
if [ -n "$terminated" ] && [ "$(squeue --noheader --format=%T --jobs="$task")" = RUNNING ]; then
    echo "array.sbatch: requeueing task $task"
    scontrol requeue "$task"
fi
exit "$status"
