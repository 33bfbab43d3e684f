#!/bin/bash
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=2
#SBATCH --time=10
# Run a cluster for the duration of a job. From the root of the repository: sbatch examples/slurm/job.sbatch
set -e

export ZKV_RUN_DIR=$PWD/zkv-$SLURM_JOB_ID  # must be on a shared file system, because the ranks read the secret from it
zkv-launch start --on allocation --durability none --detach
trap 'zkv-launch stop' EXIT

eval "$(zkv-launch env)"
srun python examples/slurm/ranks.py
