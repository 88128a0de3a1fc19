"""Wraps a correct driver, and breaks one rule. Arguments: the lie, and the driver's command."""

import json
import subprocess
import sys

lie = sys.argv[1]
driver = subprocess.Popen(sys.argv[2:], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
port = state = history = last_position = None
values, streams = {}, {}

for line in sys.stdin:
    request = json.loads(line)
    call, args = request["call"], request["args"]
    port = args.get("port", port)
    if call == "promote" and lie == "ignores_at_least":
        args["at_least"] = None
    if lie == "reuses_history" and (args.get("at_least") or {}).get("history") == "same":
        args["at_least"]["history"] = history
    print(json.dumps(request), file=driver.stdin, flush=True)
    answer = json.loads(driver.stdout.readline())
    ok = answer.get("ok", {})
    place = ok if call == "promote" else ok.get("position")
    state = ok.get("state", state)
    is_detached = ok.get("state") == "standby" and not ok["upstream"]

    if lie == "starts_open":
        ok.get("command", []).extend(["--port", str(port)])
        ok["is_open"] = False
    elif lie == "starts_writable":
        ok.get("command", []).extend(["--replica-read-only", "no"])
    elif lie == "reuses_history" and place:
        history, place["history"] = place["history"], "same"
    elif lie == "freezes_offset" and place:
        place["end"] = 7
    elif lie == "overstates_position" and place and is_detached:
        place["end"] += 1000
    elif lie == "remembers_position":
        last_position = place or last_position
        if is_detached and last_position:
            ok.update(position=last_position, is_empty=False)
    elif lie == "invents_standbys" and call == "sync":
        ok["standbys"] = args["standbys"]
    elif lie in ("drops_deletes", "drops_replacements") and call == "check_read" and state == "standby":
        is_dropped = (ok.get("value") is None) == (lie == "drops_deletes")
        if is_dropped and values.get(args["key"]):
            ok["value"] = values[args["key"]]
        values[args["key"]] = ok.get("value")
    elif lie == "always_hears_upstream" and ok.get("upstream"):
        ok["upstream"]["silent_ms"] = 0
    elif lie == "lists_dead_standbys" and "streams" in ok:
        streams |= {it["instance"]: it for it in ok["streams"]}
        ok["streams"] = list(streams.values())
    print(json.dumps(answer), flush=True)
