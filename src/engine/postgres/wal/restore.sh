# shellcheck shell=sh
# Written by Regent; changes are lost. It runs the site's restore_command only while regent.archive exists.
[ -e regent.archive ] || exit 1
setsid /bin/sh -c "$1" &
call=$!
{
  while [ -e regent.archive ]; do sleep 0.05; done
  # A call that has only just begun has no process group yet.
  kill -s KILL -- "-$call" "$call"
} 2>/dev/null &
watch=$!
wait "$call"
status=$?
kill "$watch" 2>/dev/null
# To PostgreSQL, a command that was killed is a reason to stop. A plain failure makes it stream.
[ -e regent.archive ] || exit 1
exit "$status"
