# Starts a release on the free port, switches the host to it, and stops the old release.
# Usage: bash deploy.sh SERVICE HOST RELEASE [OPTION...]
set -eu
service=$1
host=$2
release=$(realpath -e "$3")
shift 3

# Run one deploy at a time.
exec 9> "/run/deploy-$service.lock"
flock 9

# The host's unit names the live port, even after an interrupted deploy.
live_port() {
  systemctl cat "smartgw-host@$host" | grep -oP '^ExecStart=.*--to=(\S*:)?\K\d+'
}
old=$(live_port) || { echo "Host $host is not installed, or does not serve a port." >&2; exit 1; }
new=$((old % 2 == 0 ? old + 1 : old - 1))

# Enable the new version before the switch, so that the live port works after a reboot at any point.
systemctl stop "$service@$new"
ln -sfn "$release" "/srv/$service/$new"
systemctl enable --now "$service@$new"

if smartgw host "$new" --id "$host" --install "$@"; then
  systemctl disable --now "$service@$old"
elif [ "$(live_port)" = "$old" ]; then
  echo "The deploy failed. For the app's log, run: journalctl -u $service@$new" >&2
  systemctl disable --now "$service@$new"
  exit 1
else
  echo "The new version is live, but the deploy did not finish. $service@$old is still running." >&2
  exit 1
fi
