# A learner on a spot machine, for a hub that runs elsewhere. NOT TESTED ON A REAL CLOUD. See docs/operate/slurm.md.
#
#   sky jobs launch deploy/skypilot/learner.yaml --env DILOCO_BROKER=tcp://HOST:5550
name: diloco-learner

resources:
  accelerators: L4:1
  use_spot: true
  job_recovery:
    # SkyPilot always replaces a preempted machine. This limit is for errors, so that a permanent one ends the job.
    max_restarts_on_errors: 3

workdir: .

file_mounts:
  ~/learner.key: ./learner.key

envs:
  DILOCO_BROKER: null # required

setup: |
  set -e
  export PATH=$PATH:~/.local/bin # SkyPilot installs uv there
  uv venv --allow-existing --python 3.11 ~/diloco
  uv pip install --python ~/diloco --constraint constraints.txt '.[fast]'

run: |
  source ~/diloco/bin/activate
  export DILOCO_KEY=~/learner.key
  exec diloco learner --device cuda
