"""Prints what Kubernetes would make of a manifest for one pod.

pod.py MANIFEST POD config    the node's file
pod.py MANIFEST POD args      the arguments of its container
pod.py MANIFEST POD PROBE     the command of a probe
"""

import shlex
import sys

import yaml

manifest, pod, wanted = sys.argv[1:]
with open(manifest) as text:
    objects = {one["kind"]: one for one in yaml.safe_load_all(text)}
(container,) = objects["StatefulSet"]["spec"]["template"]["spec"]["containers"]
if wanted == "config":
    print(objects["ConfigMap"]["data"][f"{pod}.toml"])
elif wanted == "args":
    print(shlex.join(word.replace("$(POD)", pod) for word in container["args"]))
else:
    print(shlex.join(container[wanted]["exec"]["command"]))
