#!/bin/bash
# One learner of several nodes, with one process per GPU. Add --array for several such learners.
#
#   sbatch --nodes=4 --gpus-per-node=8 torchrun.sbatch RUN [options of torchrun] SCRIPT [ARGUMENTS]
#
#SBATCH --job-name=diloco-torchrun
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=16
#SBATCH --mem=64G
#SBATCH --time=4:00:00
#SBATCH --requeue
#SBATCH --signal=B:USR1@120
#SBATCH --output=%x-%j.out
#SBATCH --open-mode=append

# sbatch runs a copy of this script, so ask Slurm where the original is.
source "$(scontrol show job "$SLURM_JOB_ID" | sed -n '/^ *Command=/{s///;s|/[^/]*\.sbatch.*||p;q}')/common.sh" || exit 2

start_learner() {
  local port # a free one, because other jobs may share this node
  port=$(python3 -c 'import socket; print(socket.create_server(("", 0)).getsockname()[1])')
  # After SIGTERM, the first node to exit must not kill the one that is still uploading.
  srun --kill-on-bad-exit=0 diloco learner -- \
    torchrun --nnodes "$SLURM_JOB_NUM_NODES" --nproc-per-node "${SLURM_GPUS_ON_NODE:-1}" \
    --rdzv-backend c10d --rdzv-endpoint "$(hostname):$port" --rdzv-id "$job" "${@//'{learner}'/$DILOCO_NAME}" &
}
train "$@"
