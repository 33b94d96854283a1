#!/usr/bin/env bash
# Runs the workers of one queue as a SLURM array job, one per --array task. Each task runs until its time is nearly
# up, and then requeues itself if the queue still has jobs.
#
#   export LAKESHORE_URL=https://cp.example.com LAKESHORE_QUEUE=gpu
#   sbatch --array=1-8 --time=08:00:00 --gres=gpu:1 --cpus-per-task=8 --mem=32G deploy/slurm/workers.sh --allow-pickled
#
# Arguments are passed to `lakeshore worker start`. Other settings are environment variables (defaults in parentheses):
#   LAKESHORE_TOKEN_FILE  a file with a worker token             (~/.config/lakeshore/worker-token)
#   LAKESHORE_VENV        a virtual environment with lakeshore   (none: use the PATH)
#   LAKESHORE_MODULES     modules to load first                  (none)
#   LAKESHORE_SCRATCH     where jobs read and write              (SLURM_TMPDIR, TMPDIR or /tmp, removed at the end)
#   LAKESHORE_GRACE       seconds to let a running job finish    (a tenth of --time, at most 600)
#   LAKESHORE_IDLE        exit after this many seconds without queued or running jobs   (300; 0: never)
#
#SBATCH --job-name=lakeshore
#SBATCH --array=1-4
#SBATCH --time=08:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=lakeshore-%A_%a.log
set -euo pipefail

: "${LAKESHORE_URL:?must be set to the URL of the control plane}"
: "${LAKESHORE_QUEUE:?must be set to the name of the queue}"
token_file=${LAKESHORE_TOKEN_FILE:-$HOME/.config/lakeshore/worker-token}
idle=${LAKESHORE_IDLE:-300}
unset LAKESHORE_CLIENT_TOKEN # sbatch passes on the submitter's environment
# The id of this task only. For one task, SLURM_JOB_ID is the id of the whole array (Slurm, "Job Array Support").
task=${SLURM_ARRAY_JOB_ID:+${SLURM_ARRAY_JOB_ID}_}${SLURM_ARRAY_TASK_ID:-${SLURM_JOB_ID:-}}

say() { printf '%s %s\n' "$(date '+%F %T')" "$*" >&2; }

# The workers drain on a timer that is derived from the time limit. sbatch's --signal would be the same for every
# limit, and may arrive 60 s early. Before SLURM 23.02, the end time is only available from squeue.
end=${SLURM_JOB_END_TIME:-$(SLURM_TIME_FORMAT=%s squeue --noheader --jobs="$task" --format=%e 2>/dev/null || true)}
drain_at=''
if [[ $end =~ ^[0-9]+$ ]]; then
  limit=$((end - $(date +%s)))
  grace=${LAKESHORE_GRACE:-$((limit > 6000 ? 600 : limit / 10))}
  drain_at=$((end - grace - (limit > 360 ? 60 : limit / 6))) # the rest is for returning jobs and requeueing
  if [ "$grace" -gt $((limit / 2)) ]; then
    say "--time is too short for a grace period of $grace s. Request more time, or lower LAKESHORE_GRACE"
    exit 2
  fi
else
  grace=${LAKESHORE_GRACE:-600}
  say "no time limit is known, so the workers only drain on a signal"
fi

if [ -n "${LAKESHORE_MODULES:-}" ]; then
  read -ra modules <<<"$LAKESHORE_MODULES"
  module load "${modules[@]}"
fi
if [ -n "${LAKESHORE_VENV:-}" ]; then
  export PATH="$LAKESHORE_VENV/bin:$PATH"
fi

scratch=$(mktemp -d "${LAKESHORE_SCRATCH:-${SLURM_TMPDIR:-${TMPDIR:-/tmp}}}/lakeshore-XXXXXX")
export LAKESHORE_HOME=$scratch/home # not in the home directory, which a hundred nodes share
worker='' timer='' watch='' ended_by=''

# This script signals the supervisor once, however many signals it gets. The workers then take no new jobs, and a job
# that is still running after the grace period returns to the queue. USR1 is used because some sites signal every
# process, and a second TERM would cut the grace period short.
# shellcheck disable=SC2317,SC2329 # called by the traps
drain() {
  if [ -z "$ended_by" ]; then
    ended_by=$1
    say "draining: $1"
    [ -z "$worker" ] || kill -USR1 "$worker" 2>/dev/null || true
  fi
}
trap 'drain "the time is nearly up"' USR1
trap 'drain "received a stop signal"' TERM INT
trap 'drain "the queue is empty"' USR2
trap 'kill $timer $watch 2>/dev/null || true; rm -rf "$scratch"' EXIT

# Print the number of queued and running jobs in the queue.
left() {
  lakeshore queues --json --token-file "$token_file" | python3 -c '
import json, os, sys
states = json.load(sys.stdin).get(os.environ["LAKESHORE_QUEUE"], {})
print(states.get("queued", 0) + states.get("running", 0))'
}

watch_queue() {
  local step=$((idle < 30 ? idle : 30)) quiet=0 jobs pause=''
  trap 'kill "$pause" 2>/dev/null; exit' TERM
  while [ "$quiet" -lt "$idle" ]; do
    sleep "$step" &
    pause=$!
    wait "$pause"
    if jobs=$(left 2>/dev/null) && [ "$jobs" = 0 ]; then
      quiet=$((quiet + step))
    else
      quiet=0
    fi
  done
  kill -USR2 $$
}

watch_clock() {
  local seconds=$((drain_at - $(date +%s))) pause=''
  trap 'kill "$pause" 2>/dev/null; exit' TERM
  sleep "$((seconds > 0 ? seconds : 0))" &
  pause=$!
  wait "$pause"
  kill -USR1 $$
}

lakeshore worker start --queue "$LAKESHORE_QUEUE" --token-file "$token_file" --root "$scratch" \
  --grace "$grace" "$@" &
worker=$!
[ -z "$ended_by" ] || kill -USR1 "$worker" # a signal arrived before the worker started
if [ -n "$drain_at" ]; then
  watch_clock &
  timer=$!
fi
if [ "$idle" -gt 0 ]; then
  watch_queue &
  watch=$!
fi

code=0
while kill -0 "$worker" 2>/dev/null; do # a signal interrupts `wait`, which then returns the signal's code
  code=0
  wait "$worker" || code=$?
done

if [ "$ended_by" = "the time is nearly up" ] && [ -n "${SLURM_JOB_ID:-}" ]; then
  if jobs=$(left) && [ "$jobs" = 0 ]; then
    say "the queue is empty: not requeueing"
  else
    say "requeueing to continue in another allocation"
    scontrol requeue "$task"
  fi
fi
exit "$code"
