"""Adds numbers to a set through Sentinel, and prints each one that was acknowledged.

    redis_py.py SETTINGS

SETTINGS is JSON with the keys sentinels, service, user, password and key. The other clients in this folder do the same.
All of them use the timeouts that docs/valkey.md recommends.
"""

import itertools
import json
import sys
import time

import redis

settings = json.loads(sys.argv[1])
timeouts = {"socket_timeout": 1, "socket_connect_timeout": 1}
sentinel = redis.Sentinel(settings["sentinels"], **timeouts)
client = sentinel.master_for(settings["service"], username=settings["user"], password=settings["password"])
for number in itertools.count():
    try:
        client.sadd(settings["key"], number)
        print(number, flush=True)
    except redis.RedisError as error:
        print(repr(error), file=sys.stderr)
    time.sleep(0.05)
