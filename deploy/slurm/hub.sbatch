#!/bin/bash
# The hub of a run: broker, syncer and Redis. It needs no GPU, and continues the run if runs/RUN exists.
#
#   sbatch hub.sbatch RUN [options of diloco up]
#
#SBATCH --job-name=diloco-hub
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --cpus-per-task=4
#SBATCH --mem=16G
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --signal=B:USR1@120
#SBATCH --output=%x-%j.out
#SBATCH --open-mode=append

# sbatch runs a copy of this script, so ask Slurm where the original is.
source "$(scontrol show job "$SLURM_JOB_ID" | sed -n '/^ *Command=/{s///;s|/[^/]*\.sbatch.*||p;q}')/common.sh" || exit 2

[[ -n ${SLURM_JOB_GPUS:-} ]] || export CUDA_VISIBLE_DEVICES= # the evaluator must not use the GPUs of other jobs

# It takes a free port, and writes the address and the key for the learners into the run's folder.
srun diloco up --learners 0 --host 0.0.0.0 --run "$run" "$@" &
wait_for_step
code=$?
((code == 0)) || exit_if_signalled
# A preemption with a grace time signals only the job step.
((code == 143)) && requeue "the hub was told to stop"
exit "$code"
