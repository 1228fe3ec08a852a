#!/bin/bash
# A job array of learners, each on one node: built-in ones, or copies of COMMAND.
#
#   sbatch --array=1-8 --gpus-per-node=1 learners.sbatch RUN [options of diloco learner] [-- COMMAND]
#
#SBATCH --job-name=diloco-learner
#SBATCH --array=1-2
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --cpus-per-task=4
#SBATCH --mem=16G
#SBATCH --time=4:00:00
#SBATCH --requeue
#SBATCH --signal=B:USR1@120
#SBATCH --output=%x-%A_%a.out
#SBATCH --open-mode=append

# sbatch runs a copy of this script, so ask Slurm where the original is.
source "$(scontrol show job "$SLURM_JOB_ID" | sed -n '/^ *Command=/{s///;s|/[^/]*\.sbatch.*||p;q}')/common.sh" || exit 2

# Not `auto`: a job without GPUs may still see those of other jobs.
device=cpu
[[ -n ${SLURM_JOB_GPUS:-} ]] && device=cuda
export DILOCO_DEVICE=${DILOCO_DEVICE:-$device}
export DILOCO_SAVE_MODEL=${DILOCO_SAVE_MODEL:-false} # the hub saves it on the shared file system
export PET_STANDALONE=1 # if COMMAND is torchrun, it takes a free port instead of 29500

start_learner() {
  srun diloco learner "${@//'{learner}'/$DILOCO_NAME}" &
}
train "$@"
