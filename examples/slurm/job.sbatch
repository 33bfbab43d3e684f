#!/bin/bash
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=2
#SBATCH --time=10
# A job with a store that lives as long as it does. From the root of the repository: sbatch examples/slurm/job.sbatch
set -e

export ZKV_RUN_DIR=$PWD/zkv-$SLURM_JOB_ID  # on a file system that all machines share: the ranks read their secret there
zkv-launch start --on allocation --detach
trap 'zkv-launch stop' EXIT

eval "$(zkv-launch env)"
srun python examples/slurm/ranks.py
