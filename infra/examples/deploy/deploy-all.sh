# Runs deploy.sh on one server at a time, and rolls all of them back if one fails.
# Usage: bash deploy-all.sh SERVICE RELEASE PREVIOUS_RELEASE SERVER...
set -eu
service=$1 release=$2 previous=$3
shift 3

deploy() { ssh "root@$1" bash deploy.sh "$service" "$@"; }

started=()
for server in "$@"; do
  started+=("$server")
  deploy "$server" "$release" && continue

  # The failed server goes back too, because a lost connection can hide a finished deploy.
  # The previous release is known to work, so no comparison should hold it up.
  echo "The deploy failed on $server. Going back to $previous." >&2
  for each in "${started[@]}"; do
    deploy "$each" "$previous" --skip-comparison || echo "Check $each: it did not go back." >&2
  done
  exit 1
done
