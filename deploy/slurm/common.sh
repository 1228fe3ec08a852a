# shellcheck shell=bash
# Shared by the batch scripts in this folder. Takes the run's name from their first argument.

say() { echo "$(date '+%F %T') $*" >&2; }
fail() { say "$2"; exit "$1"; }

run=${1:-}
[[ $run =~ ^[a-z0-9][a-z0-9-]*$ ]] || fail 2 "the first argument must be the run's name (a-z, 0-9, dashes), not '$run'"
shift
command -v diloco >/dev/null || fail 2 "diloco is not on the PATH; activate its environment before you call sbatch"

folder=$PWD/runs/$run
# One task of an array has the array's own job ID, with which scontrol and scancel would act on all tasks.
job=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}
export PYTHONUNBUFFERED=1
export DILOCO_VERBOSE=${DILOCO_VERBOSE-1} # a job's output is its only log
export SRUN_CPUS_PER_TASK=${SLURM_CPUS_PER_TASK:-1} # since Slurm 22.05, srun may not inherit it

signal=
trap 'signal=${signal:-USR1}' USR1 # the time limit is near
trap 'signal=TERM' TERM            # cancelled, preempted or requeued: Slurm signals the job step itself

# Waits for the srun that was last started in the background, and returns its exit code. Stops the job step near the
# time limit, or once the command in the arguments succeeds.
wait_for_step() {
  local pid=$! deadline=
  while kill -0 "$pid" 2>/dev/null; do
    if [[ -z $deadline ]] && { [[ $signal == USR1 ]] || "${@:-false}"; }; then
      scancel --signal=TERM "$job" # reaches the step's tasks; a signal to srun would kill them
      deadline=$((SECONDS + ${STOP_SECONDS:-60}))
    elif [[ -n $deadline ]] && ((SECONDS > deadline)); then
      kill "$pid"
    fi
    sleep 1
  done
  wait "$pid"
}

requeue() {
  [[ $(squeue --noheader --jobs="$job" --format=%T) == RUNNING ]] || exit 143 # do not revive a cancelled job
  say "requeueing job $job: $*"
  scontrol requeue "$job"
  exit
}

exit_if_signalled() {
  case $signal in
    USR1) requeue "the time limit is near" ;;
    TERM) exit 143 ;;
  esac
}

# --- learners ---------------------------------------------------------------------------------------------------------
given_broker=${DILOCO_BROKER:-}
hub_address() { echo "${given_broker:-$(cat "$folder/address" 2>/dev/null)}"; }
hub_has_moved() { [[ $(hub_address) == tcp://* && $(hub_address) != "$DILOCO_BROKER" ]]; }
run_has_finished() { [[ -z $given_broker ]] && grep -qs '"state": "finished"' "$folder/summary.json"; }

# Unlike the hub's learner.key, which is handed to other machines, this key may end the run by early stopping.
own_key=$folder/slurm.key
ensure_own_key() {
  [[ $DILOCO_KEY != "$own_key" || -e $own_key ]] ||
    diloco keys new --role learner --run "$run" --name slurm --may-stop --dir "$folder/keys" --out "$own_key" >/dev/null
}

# Sets DILOCO_BROKER once the hub answers there; the address file alone may be left over from an earlier hub job.
wait_for_hub() {
  local deadline=$((SECONDS + ${HUB_WAIT_SECONDS:-600})) problem reported=
  while true; do
    if run_has_finished; then
      say "run $run has finished, and its model is in $folder; to train a new model, choose another run name"
      exit 0
    fi
    exit_if_signalled
    DILOCO_BROKER=$(hub_address)
    problem="$folder/address does not exist yet"
    if [[ -n $DILOCO_BROKER ]]; then
      problem=$(ensure_own_key 2>&1 && diloco doctor --quick --require-run 2>&1) && return
      # A rejected key. At an outdated address from the run's folder, that may be a different run's hub.
      [[ $? == 2 && -n $given_broker ]] && fail 2 "$problem"
    fi
    [[ $problem == "$reported" ]] || say "waiting for the hub: $problem"
    reported=$problem
    if ((SECONDS > deadline)); then
      [[ -z $(squeue --noheader --user="$(id -u)" --name=diloco-hub --states=PENDING) ]] || requeue "the hub is queued"
      fail 3 "no hub of run $run answers; check its output, and submit all jobs from the same directory"
    fi
    sleep 5
  done
}

# Runs the calling script's function `start_learner` until the run has finished. Restarts keep the allocation.
train() {
  local failures=0 started code
  if [[ -z $given_broker && -z ${DILOCO_KEY:-} ]]; then
    DILOCO_KEY=$own_key
    DILOCO_NAME=${DILOCO_NAME:-slurm}
  fi
  export DILOCO_BROKER DILOCO_RUN=$run DILOCO_KEY=${DILOCO_KEY:-$folder/learner.key}
  local array=${ARRAY_NAME:-${job%_*}} task=${SLURM_ARRAY_TASK_ID:+-$SLURM_ARRAY_TASK_ID}
  export DILOCO_NAME=${DILOCO_NAME:-remote}-$array$task # must begin with the key's name
  while wait_for_hub; do
    say "starting $DILOCO_NAME on $SLURM_JOB_NODELIST; the hub is at $DILOCO_BROKER"
    started=$SECONDS
    start_learner "$@"
    wait_for_step hub_has_moved
    code=$?
    ((code == 0)) && exit 0
    exit_if_signalled
    hub_has_moved && continue
    case $code in
      2 | 4 | 6 | 7 | 9) fail "$code" "exit code $code is a permanent error; not restarting" ;;
      3 | 5) ;; # lost the hub, or came too late
      *) run_has_finished && fail "$code" "the run has finished, but this learner failed" ;;
    esac
    failures=$((SECONDS - started < 600 ? failures + 1 : 1))
    say "exit code $code: failure $failures of 3"
    ((failures < 3)) || exit "$code"
  done
}
